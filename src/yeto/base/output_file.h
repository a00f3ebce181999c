// SPDX-License-Identifier: Apache-2.0
// Output paths that a user names. A link is followed, a pipe or character device is written to
// directly, and a file is replaced only if it is empty or an earlier output. Thread-safe.
#pragma once

#include <filesystem>
#include <string_view>

#include "yeto/base/files.h"
#include "yeto/base/result.h"

namespace yeto {

// The text by which an earlier output is recognized.
struct OutputMark {
  std::string_view text;
  bool is_on_every_line = false;  // Otherwise it is in the first 4 KiB.
};
// python/yeto/report/_output_file.py has the same.
inline constexpr OutputMark kPageMark{R"(<meta name="generator" content="Yeto">)"};

// Where the links at the end of `path` lead. That place need not exist.
std::filesystem::path follow_links(std::filesystem::path path);

class OutputFile {
 public:
  // Writes nothing, so call it before the work. kConflict if something else is at `path`; kIo.
  static Result<OutputFile> check(const std::filesystem::path& path, OutputMark mark);

  // For a file, this is no link.
  const std::filesystem::path& path() const { return path_; }
  bool is_stream() const { return is_stream_; }
  // Waits until a pipe has a reader. kIo.
  Result<FileHandle> open_stream() const;
  // A file is replaced atomically, and gets `mode`. kIo.
  Status write(std::string_view content, unsigned mode = 0644) const;

 private:
  OutputFile(std::filesystem::path path, bool is_stream)
      : path_(std::move(path)), is_stream_(is_stream) {}

  std::filesystem::path path_;
  bool is_stream_;
};

}  // namespace yeto
