// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/view/line_reader.h"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <array>

#include "yeto/base/files.h"

namespace yeto::fleet {
namespace {

constexpr std::int64_t kPieceBytes = 1 << 16;
constexpr std::int64_t kSeenBytes = 1 << 10;

// The bytes [from, to) of a file, or fewer if it ends before.
std::string bytes_of(const FileHandle& file, std::int64_t from, std::int64_t to) {
  from = std::max<std::int64_t>(from, 0);
  std::string out(static_cast<std::size_t>(to - from), '\0');
  const ssize_t count = ::pread(file.get(), out.data(), out.size(), from);
  out.resize(static_cast<std::size_t>(std::max<ssize_t>(count, 0)));
  return out;
}

std::int64_t start_of_last_lines(const FileHandle& file, std::size_t count) {
  const std::int64_t size = std::max<std::int64_t>(::lseek(file.get(), 0, SEEK_END), 0);
  if (count == 0) {
    return size;
  }
  // The last byte belongs to the last line, whether or not it is a newline.
  for (std::int64_t to = size - 1; to > 0; to -= kPieceBytes) {
    const std::int64_t from = std::max<std::int64_t>(to - kPieceBytes, 0);
    const std::string piece = bytes_of(file, from, to);
    for (std::size_t i = piece.size(); i > 0; --i) {
      if (piece[i - 1] == '\n' && --count == 0) {
        return from + static_cast<std::int64_t>(i);
      }
    }
  }
  return 0;
}

}  // namespace

void LineReader::keep_last(std::size_t count) {
  if (const FileHandle file{::open(path_.c_str(), O_RDONLY | O_CLOEXEC)}) {
    offset_ = start_of_last_lines(file, count);
    seen_ = bytes_of(file, offset_ - kSeenBytes, offset_);
  }
}

bool LineReader::read(const std::function<void(std::string_view)>& take,
                      const std::function<void()>& restart) {
  const FileHandle file(::open(path_.c_str(), O_RDONLY | O_CLOEXEC));
  if (!file) {
    return false;
  }
  if (bytes_of(file, offset_ - kSeenBytes, offset_) != seen_) {
    offset_ = 0;
    if (restart) {
      restart();
    }
  }
  // An unfinished line is read again, because a writer that restarts may have cut it off.
  unfinished_.clear();
  ::lseek(file.get(), offset_, SEEK_SET);  // A pipe cannot seek, and is read all the same.
  std::array<char, kPieceBytes> piece;
  for (ssize_t count = 0; (count = ::read(file.get(), piece.data(), piece.size())) > 0;) {
    std::size_t from = 0;
    std::size_t to = unfinished_.size();
    unfinished_.append(piece.data(), static_cast<std::size_t>(count));
    for (; (to = unfinished_.find('\n', to)) != std::string::npos; from = ++to) {
      take(std::string_view(unfinished_).substr(from, to - from));
    }
    offset_ += static_cast<std::int64_t>(from);
    unfinished_.erase(0, from);
  }
  seen_ = bytes_of(file, offset_ - kSeenBytes, offset_);
  return true;
}

std::string last_lines(const std::filesystem::path& path, std::size_t count) {
  LineReader reader(path);
  reader.keep_last(count);
  std::string out;
  reader.read([&](std::string_view line) { out.append(line).push_back('\n'); });
  return out + reader.unfinished();
}

}  // namespace yeto::fleet
