// SPDX-License-Identifier: Apache-2.0
#include <fcntl.h>
#include <signal.h>
#include <spawn.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cerrno>
#include <charconv>
#include <string>
#include <utility>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/process.h"
#include "yeto/data/rows/columns.h"

extern char** environ;

namespace yeto::data {
namespace {

// What a child writes to its stdout. The child ends with the stream.
class ChildBytes final : public ByteStream {
 public:
  ChildBytes(FileHandle pipe, pid_t pid) : pipe_(std::move(pipe)), pid_(pid) {}
  ~ChildBytes() override {
    pipe_.reset();
    if (pid_ > 0) {
      ::kill(pid_, SIGKILL);  // nobody wants what it still reads
      ::waitpid(pid_, nullptr, 0);
    }
  }
  ChildBytes(const ChildBytes&) = delete;
  ChildBytes& operator=(const ChildBytes&) = delete;

  Result<std::size_t> read(MutableByteView out) override {
    for (;;) {
      const ssize_t got = pid_ > 0 ? ::read(pipe_.get(), out.data(), out.size()) : 0;
      if (got > 0) {
        taken_ += static_cast<std::uint64_t>(got);
        return static_cast<std::size_t>(got);
      }
      if (got == 0) {
        return end();
      }
      if (errno != EINTR) {
        return fail(io_error("cannot read from the process that reads columnar files", "", errno));
      }
    }
  }
  std::uint64_t taken() const override { return taken_; }

 private:
  // Exit 1 comes after an error that is told in the stream.
  Result<std::size_t> end() {
    int status = 0;
    if (pid_ > 0) {
      ::waitpid(std::exchange(pid_, 0), &status, 0);
    }
    if (WIFSIGNALED(status) || WEXITSTATUS(status) > 1) {
      return fail(ErrorCode::kSetup, "the process that reads columnar files ended by itself",
                  WIFSIGNALED(status) ? strf("killed by signal {}", WTERMSIG(status))
                                      : strf("exit {}", WEXITSTATUS(status)),
                  "its last words stand above; killed by signal 9 often means too little memory");
    }
    return 0;
  }

  FileHandle pipe_;
  pid_t pid_;
  std::uint64_t taken_ = 0;
};

Result<std::unique_ptr<ByteStream>> start_child(std::vector<std::string> command) {
  int ends[2];
  if (::pipe2(ends, O_CLOEXEC) != 0) {
    return fail(io_error("cannot make a pipe", "columnar files", errno));
  }
  FileHandle near(ends[0]);
  const FileHandle far(ends[1]);
  SpawnSetup setup;
  ::posix_spawn_file_actions_addopen(&setup.files, STDIN_FILENO, "/dev/null", O_RDONLY, 0);
  ::posix_spawn_file_actions_adddup2(&setup.files, far.get(), STDOUT_FILENO);
  setup.stand_apart(POSIX_SPAWN_SETPGROUP);
  std::vector<char*> arguments = exec_pointers(command);
  pid_t pid = 0;
  const int error = ::posix_spawn(&pid, command.front().c_str(), &setup.files, &setup.attributes,
                                  arguments.data(), environ);
  if (error != 0) {
    return fail(ErrorCode::kSetup, strf("{} cannot be started", command.front()), "columnar files",
                "set YETO_PYTHON to a Python that has yeto");
  }
  return std::make_unique<ChildBytes>(std::move(near), pid);
}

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
        return fail(ErrorCode::kSetup, "the process that reads columnar files ended too early", "",
                    "its last words stand above");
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
  YETO_ASSIGN(std::unique_ptr<ByteStream> bytes, start_child(std::move(command)));
  return std::unique_ptr<ColumnReader>(
      new ColumnReader(line_records(ByteWindow(std::move(bytes)), row_bytes_max)));
}

std::unique_ptr<Records> ColumnReader::next_file() {
  return std::make_unique<ColumnRecords>(*lines_);
}

}  // namespace yeto::data
