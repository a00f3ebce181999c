// SPDX-License-Identifier: Apache-2.0
#include <unistd.h>

#include <cerrno>
#include <charconv>
#include <string>
#include <utility>

#include "yeto/base/child_process.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/process.h"
#include "yeto/data/rows/columns.h"

namespace yeto::data {
namespace {

// What a child writes to its stdout. The child ends with the stream.
class ChildBytes final : public ByteStream {
 public:
  explicit ChildBytes(ChildProcess child) : child_(std::move(child)) {}
  ~ChildBytes() override {
    child_.kill();  // nobody wants what it still reads
    child_.wait();
  }
  ChildBytes(const ChildBytes&) = delete;
  ChildBytes& operator=(const ChildBytes&) = delete;

  Result<std::size_t> read(MutableByteView out) override {
    for (;;) {
      const ssize_t got = ::read(child_.out().get(), out.data(), out.size());
      if (got > 0) {
        taken_ += static_cast<std::uint64_t>(got);
        return static_cast<std::size_t>(got);
      }
      if (got == 0) {
        return end();
      }
      if (errno != EINTR) {
        return fail(io_error("cannot read from the Parquet/Arrow reader process", "", errno));
      }
    }
  }
  std::uint64_t taken() const override { return taken_; }

 private:
  // Exit 1 comes after an error that is told in the stream.
  Result<std::size_t> end() {
    const ExitStatus status = child_.wait();
    if (status.signal != 0 || status.code > 1) {
      return fail(ErrorCode::kSetup, "the Parquet/Arrow reader process failed", status.text(),
                  "see its output above; signal 9 often means that it ran out of memory");
    }
    return 0;
  }

  ChildProcess child_;
  std::uint64_t taken_ = 0;
};

ErrorCode code_of(std::string_view name) {
  for (const ErrorCode code : {ErrorCode::kSetup, ErrorCode::kIo}) {
    if (error_name(code) == name) {
      return code;
    }
  }
  return ErrorCode::kData;
}

tl::unexpected<Error> told_error(std::string_view text) {
  const nlohmann::json told = nlohmann::json::parse(text, nullptr, false);
  const auto part = [&](const char* name) {
    return told.is_object() && told.contains(name) && told[name].is_string()
               ? told[name].get<std::string>()
               : std::string();
  };
  return fail(code_of(part("code")), part("what"), part("where"), part("hint"));
}

}  // namespace

class ColumnRecords final : public Records {
 public:
  explicit ColumnRecords(Records& lines) : lines_(lines) {}

  Result<bool> next(Record& out) override {
    while (!ended_) {
      YETO_ASSIGN(const bool more, lines_.next(out));
      if (!more) {
        return fail(ErrorCode::kSetup, "the Parquet/Arrow reader process ended too early", "",
                    "see its output above");
      }
      const char mark = out.text.empty() ? '\0' : out.text.front();
      if (mark == '{') {
        out.number = number_++;
        out.offset = 0;
        return true;
      }
      if (mark == '!') {
        return told_error(out.text.substr(1));
      }
      if (mark == '@') {
        std::from_chars(out.text.data() + 1, out.text.data() + out.text.size(), taken_);
      } else {
        ended_ = true;
      }
    }
    return false;
  }
  std::uint64_t taken() const override { return taken_; }

 private:
  Records& lines_;
  std::uint64_t number_ = 0;
  std::uint64_t taken_ = 0;
  bool ended_ = false;
};

Result<std::unique_ptr<ColumnReader>> ColumnReader::start(const std::vector<SourceFile>& files,
                                                          std::uint64_t row_bytes_max) {
  YETO_ASSIGN(const std::string python, find_python());
  std::vector<std::string> command{python, "-m", "yeto.text", "columns"};
  for (const SourceFile& file : files) {
    command.push_back(file.path.string());
  }
  YETO_ASSIGN(ChildProcess child, ChildProcess::start({.argv = std::move(command),
                                                       .streams = ChildStreams::kStdoutPipe,
                                                       .where = "Parquet/Arrow reader",
                                                       .hint = kPythonHint}));
  auto bytes = std::make_unique<ChildBytes>(std::move(child));
  return std::unique_ptr<ColumnReader>(
      new ColumnReader(line_records(ByteWindow(std::move(bytes)), row_bytes_max)));
}

std::unique_ptr<Records> ColumnReader::next_file() {
  return std::make_unique<ColumnRecords>(*lines_);
}

}  // namespace yeto::data
