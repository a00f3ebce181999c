// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/traces/row_file.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/rng.h"

namespace yeto::data {
namespace {

constexpr std::size_t kRowFileBlock = std::size_t{1} << 20;
constexpr OutputMark kRowMark{R"(,"metadata":{"format":")", true};

}  // namespace

Result<RowFile> RowFile::create(const std::filesystem::path& path) {
  YETO_ASSIGN(OutputFile output, OutputFile::check(path, kRowMark));
  std::error_code problem;
  const std::filesystem::path folder = output.is_stream()
                                           ? std::filesystem::temp_directory_path(problem)
                                           : output.path().parent_path();
  std::filesystem::path temp =
      folder / strf(".{}.{:016x}.tmp", path.filename().string(), random_u64());
  FileHandle file(::open(temp.c_str(), O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0600));
  if (!file) {
    return fail(io_error("cannot create file", (output.is_stream() ? temp : path).string(), errno));
  }
  if (output.is_stream()) {
    ::unlink(temp.c_str());  // SIGPIPE must not leave it behind.
  }
  return RowFile(std::move(output), std::move(temp), std::move(file));
}

RowFile::~RowFile() {
  if (file_) {
    ::unlink(temp_.c_str());
  }
}

Status RowFile::add(std::string_view line) {
  waiting_ += line;
  waiting_ += '\n';
  lines_.push_back(line.size() + 1);
  return waiting_.size() < kRowFileBlock ? Status(Unit{}) : flush();
}

Status RowFile::flush() {
  const Status written = write_all(file_.get(), as_bytes_view(waiting_), output_.path());
  waiting_.clear();
  return written;
}

Status RowFile::publish(const std::vector<bool>& keep) {
  YETO_TRY(flush());
  std::uint64_t from = 0;
  std::uint64_t to = 0;
  for (std::size_t i = 0; i < lines_.size(); ++i) {
    if (keep[i]) {
      YETO_TRY(from == to ? Status(Unit{}) : move_down(from, to, lines_[i]));
      to += lines_[i];
    }
    from += lines_[i];
  }
  if (::ftruncate(file_.get(), static_cast<off_t>(to)) != 0 || ::fsync(file_.get()) != 0) {
    return fail(io_error("cannot write file", output_.path().string(), errno));
  }
  if (output_.is_stream()) {
    return copy_to_stream();
  }
  if (::rename(temp_.c_str(), output_.path().c_str()) != 0) {
    return fail(io_error("cannot replace file", output_.path().string(), errno));
  }
  file_.reset();
  return sync_directory(output_.path().parent_path());
}

Status RowFile::copy_to_stream() {
  YETO_ASSIGN(const FileHandle stream, output_.open_stream());
  Bytes block(kRowFileBlock);
  for (off_t at = 0;;) {
    const ssize_t got = ::pread(file_.get(), block.data(), block.size(), at);
    if (got <= 0) {
      return got == 0 ? Status(Unit{}) : fail(io_error("cannot read file", temp_.string(), errno));
    }
    YETO_TRY(
        write_all(stream.get(), {block.data(), static_cast<std::size_t>(got)}, output_.path()));
    at += got;
  }
}

Status RowFile::move_down(std::uint64_t from, std::uint64_t to, std::uint64_t bytes) {
  std::string block(std::min<std::uint64_t>(bytes, kRowFileBlock), '\0');
  while (bytes > 0) {
    const ssize_t got =
        ::pread(file_.get(), block.data(), std::min<std::uint64_t>(bytes, kRowFileBlock),
                static_cast<off_t>(from));
    const ssize_t put = got <= 0 ? got
                                 : ::pwrite(file_.get(), block.data(),
                                            static_cast<std::size_t>(got), static_cast<off_t>(to));
    if (put <= 0) {
      if (errno == EINTR) {
        continue;
      }
      return fail(io_error("cannot write file", output_.path().string(), errno));
    }
    from += static_cast<std::uint64_t>(put);
    to += static_cast<std::uint64_t>(put);
    bytes -= static_cast<std::uint64_t>(put);
  }
  return Unit{};
}

}  // namespace yeto::data
