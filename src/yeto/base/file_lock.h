// SPDX-License-Identifier: Apache-2.0
// A lock between processes, also on file systems without flock. Where flock is missing, or may not
// reach other hosts, each holder also keeps a claim file fresh in a folder beside the locked path.
// The claim of a killed holder is void at once on its own host, and elsewhere after kClaimLapse. A
// process that stood still for so long that another took its exclusive lock is killed.
#pragma once

#include <filesystem>
#include <memory>

#include "yeto/base/clock.h"
#include "yeto/base/files.h"

namespace yeto {

inline constexpr Nanos kClaimLapse = 25 * kSecond;

class FileLock {
 public:
  enum class Mode { kExclusive, kShared };
  static constexpr Nanos kForever = 365 * (86400 * kSecond);

  // Locks a file that is created if it is missing. Fails with kConflict if another holds it after
  // `patience`, and with kIo.
  static Result<FileLock> take(const std::filesystem::path& file, Nanos patience,
                               Mode mode = Mode::kExclusive);
  // The same for a file or folder that is only read. Fails with kNotFound if it is missing.
  static Result<FileLock> take_existing(const std::filesystem::path& path, Nanos patience,
                                        Mode mode = Mode::kExclusive);

  explicit operator bool() const { return static_cast<bool>(file_); }
  const FileHandle& file() const { return file_; }
  void reset() { *this = FileLock(); }

 private:
  class Claim;
  static Result<FileLock> lock(FileHandle file, const std::filesystem::path& path, Nanos patience,
                               Mode mode);

  FileHandle file_;
  std::shared_ptr<Claim> claim_;
};

}  // namespace yeto
