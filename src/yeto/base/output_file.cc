// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/output_file.h"

#include <fcntl.h>

#include <cerrno>
#include <fstream>
#include <string>

namespace yeto {
namespace {

constexpr int kLinksMax = 40;  // As in Linux.
constexpr std::size_t kMarkedBytes = 4096;

bool has_mark(const std::filesystem::path& path, OutputMark mark) {
  std::ifstream file(path, std::ios::binary);
  std::string text(kMarkedBytes, '\0');
  if (!mark.is_on_every_line) {
    file.read(text.data(), kMarkedBytes);
    return text.find(mark.text) != text.npos;
  }
  while (std::getline(file, text)) {
    if (text.find(mark.text) == text.npos) {
      return false;
    }
  }
  return file.eof();
}

}  // namespace

std::filesystem::path follow_links(std::filesystem::path path) {
  std::error_code problem;
  for (int i = 0; i < kLinksMax && std::filesystem::is_symlink(path, problem); ++i) {
    path = path.parent_path() / std::filesystem::read_symlink(path, problem);
  }
  return path;
}

Result<OutputFile> OutputFile::check(const std::filesystem::path& path, OutputMark mark) {
  using enum std::filesystem::file_type;
  std::error_code problem;
  switch (std::filesystem::status(path, problem).type()) {
    case none:
      return fail(io_error("cannot create file", path.string(), problem.value()));
    case fifo:
    case character:
      return OutputFile(path, true);
    case not_found:
      return OutputFile(follow_links(path), false);
    case regular:
      if (std::filesystem::is_empty(path, problem) || has_mark(path, mark)) {
        return OutputFile(follow_links(path), false);
      }
      return fail(ErrorCode::kConflict,
                  "the output file exists, and is not an earlier output of this command",
                  path.string(), "name another file, or remove this one");
    default:
      return fail(ErrorCode::kConflict, "the output path is a folder, a socket or a disk",
                  path.string(), "name a file or a pipe");
  }
}

Result<FileHandle> OutputFile::open_stream() const {
  FileHandle stream(::open(path_.c_str(), O_WRONLY | O_NOCTTY | O_CLOEXEC));
  if (!stream) {
    return fail(io_error("cannot open file", path_.string(), errno));
  }
  return stream;
}

Status OutputFile::write(std::string_view content, unsigned mode) const {
  if (!is_stream_) {
    return write_file_atomic(path_, content, mode);
  }
  YETO_ASSIGN(const FileHandle stream, open_stream());
  return write_all(stream.get(), as_bytes_view(content), path_);
}

}  // namespace yeto
