// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/build/cache_folder.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>

#include "yeto/base/clock.h"
#include "yeto/base/home.h"
#include "yeto/data/tokens/cache_reader.h"
#include "yeto/data/tokens/cache_writer.h"

namespace yeto::data {
namespace {

namespace fs = std::filesystem;

constexpr const char* kSuffix = ".ytc";
constexpr const char* kDiffusionSuffix = ".ydc";
constexpr const char* kLockSuffix = ".lock";
constexpr const char* kFolderLock = ".builders";
constexpr Nanos kWait = 100 * kMillisecond;

bool has_reader(const fs::path& cache) {
  const Result<FileLock> lock = FileLock::take_existing(cache, 0);
  return !lock && lock.error().code == ErrorCode::kConflict;
}

std::uint64_t cache_bytes(const fs::path& cache, std::error_code& problem) {
  if (cache.extension() == kSuffix) {
    return fs::file_size(cache, problem);
  }
  std::uint64_t out = 0;
  for (fs::directory_iterator at(cache, problem), end; !problem && at != end;
       at.increment(problem)) {
    std::error_code renamed;
    const std::uint64_t bytes = at->file_size(renamed);
    out += renamed ? 0 : bytes;
  }
  return out;
}

}  // namespace

fs::path CacheFolder::default_dir() { return yeto_home() / "cache"; }

fs::path CacheFolder::path_of(const Sha256& key) const { return dir_ / (hex(key) + kSuffix); }

Result<BuildLock> CacheFolder::lock(const Sha256& key,
                                    const std::function<Status()>& still_waiting) const {
  YETO_TRY(create_private_folders(dir_));
  sweep();
  BuildLock out;
  // Waits only while another process sweeps.
  YETO_ASSIGN(out.folder,
              FileLock::take(dir_ / kFolderLock, FileLock::kForever, FileLock::Mode::kShared));
  const fs::path name = dir_ / ("." + hex(key) + kLockSuffix);
  Result<FileLock> taken = FileLock::take(name, 0);
  while (!taken && taken.error().code == ErrorCode::kConflict) {
    YETO_TRY(still_waiting());
    taken = FileLock::take(name, kWait);
  }
  YETO_ASSIGN(out.key, std::move(taken));
  return out;
}

// Removes what killed builders left behind, unless a builder is at work.
void CacheFolder::sweep() const {
  const Result<FileLock> alone = FileLock::take(dir_ / kFolderLock, 0);
  if (!alone) {
    return;
  }
  std::error_code problem;
  for (fs::directory_iterator at(dir_, problem), end; !problem && at != end;
       at.increment(problem)) {
    const fs::path path = at->path();
    if (path.extension() == kLockSuffix || unfinished_cache(path)) {
      std::error_code ignored;
      fs::remove(path, ignored);
    }
  }
}

void CacheFolder::remove(const fs::path& cache) const {
  for (const fs::path& path : {cache, check_stamp(cache), names_file(cache)}) {
    std::error_code ignored;
    fs::remove_all(path, ignored);
  }
}

Status CacheFolder::touch(const fs::path& cache) const {
  make_private(cache);  // It may come from a store.
  if (::utimensat(AT_FDCWD, cache.c_str(), nullptr, 0) != 0 && errno != EACCES && errno != EROFS) {
    return fail(io_error("cannot mark the cache as used", cache.string(), errno));
  }
  return Unit{};  // a folder that others own is not ours to keep small
}

std::vector<CacheFile> CacheFolder::list() const {
  std::vector<CacheFile> out;
  const double wall = wall_now();
  const fs::file_time_type now = fs::file_time_type::clock::now();
  std::error_code problem;
  for (fs::directory_iterator at(dir_, problem), end; !problem && at != end;
       at.increment(problem)) {
    const fs::path& path = at->path();
    if ((path.extension() != kSuffix && path.extension() != kDiffusionSuffix) ||
        path.filename().string().starts_with(".")) {
      continue;
    }
    std::error_code gone;  // meanwhile, by another process
    const std::uint64_t bytes = cache_bytes(path, gone);
    const fs::file_time_type used = fs::last_write_time(path, gone);
    if (!gone) {
      const std::chrono::duration<double> age = now - used;
      out.push_back({path, bytes, wall - age.count(), has_reader(path)});
    }
  }
  std::sort(out.begin(), out.end(), [](const CacheFile& a, const CacheFile& b) {
    return a.used_at != b.used_at ? a.used_at > b.used_at : a.path < b.path;
  });
  return out;
}

Result<std::vector<CacheFile>> CacheFolder::shrink(std::uint64_t bytes_max,
                                                   const fs::path& keep) const {
  std::vector<CacheFile> files = list();
  std::uint64_t bytes = 0;
  for (const CacheFile& file : files) {
    bytes += file.bytes;
  }
  std::vector<CacheFile> removed;
  for (; !files.empty() && bytes > bytes_max; files.pop_back()) {
    const CacheFile& oldest = files.back();
    if (oldest.path != keep && !oldest.in_use) {
      remove(oldest.path);
      bytes -= oldest.bytes;
      removed.push_back(oldest);
    }
  }
  return removed;
}

}  // namespace yeto::data
