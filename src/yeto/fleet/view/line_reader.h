// SPDX-License-Identifier: Apache-2.0
// Reads a text file that another process appends to. A LineReader is not thread-safe.
#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <string>
#include <string_view>

namespace yeto::fleet {

class LineReader {
 public:
  explicit LineReader(std::filesystem::path path) : path_(std::move(path)) {}

  // Skips all but the last `count` lines. An unfinished last line counts as one.
  void keep_last(std::size_t count);
  // Passes each complete line that was appended since the last call to `take`, without its
  // newline. If the file no longer holds what was read last (it was truncated or replaced), calls
  // `restart` and reads from the beginning. A longer copy of the same file is not a replacement.
  // Returns false if the file cannot be opened.
  bool read(const std::function<void(std::string_view)>& take,
            const std::function<void()>& restart = {});
  // The text after the last newline, as the last read found it.
  const std::string& unfinished() const { return unfinished_; }
  const std::filesystem::path& path() const { return path_; }

 private:
  std::filesystem::path path_;
  std::int64_t offset_ = 0;  // Where the next line begins.
  std::string seen_;         // The last bytes before offset_, by which the file is recognised.
  std::string unfinished_;
};

// The last `count` lines of a file, or an empty text if it cannot be read.
std::string last_lines(const std::filesystem::path& path, std::size_t count);

}  // namespace yeto::fleet
