// SPDX-License-Identifier: Apache-2.0
// CacheFolder: the folder of token caches, KEY.ytc. It has a limit in bytes: files that were not
// used for longest go first, never one that a reader has open. Thread-safe; several processes may
// share the folder.
// The caches of diffusion runs, folders KEY.ydc that Python fills, count towards the same limit.
//
// A builder holds a BuildLock of its key, so equal caches are made once. What killed builders left
// behind is removed when no builder is at work.
#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <string>
#include <vector>

#include "yeto/base/digest.h"
#include "yeto/base/file_lock.h"
#include "yeto/base/files.h"
#include "yeto/base/result.h"

namespace yeto::data {

struct CacheFile {
  std::filesystem::path path;
  std::uint64_t bytes = 0;
  double used_at = 0;   // wall seconds
  bool in_use = false;  // a reader has it open
};

struct BuildLock {
  FileLock folder;  // shared: a builder is at work here
  FileLock key;     // exclusive
};

class CacheFolder {
 public:
  explicit CacheFolder(std::filesystem::path dir) : dir_(std::move(dir)) {}
  // $YETO_HOME/cache, else ~/.yeto/cache.
  static std::filesystem::path default_dir();
  const std::filesystem::path& dir() const { return dir_; }

  std::filesystem::path path_of(const Sha256& key) const;
  // Makes the folder and waits until nobody else builds this key; `still_waiting` is called every
  // tenth of a second and may give up with an error.
  Result<BuildLock> lock(const Sha256& key, const std::function<Status()>& still_waiting) const;
  // Removes a cache and what belongs to it.
  void remove(const std::filesystem::path& cache) const;
  // Says that a cache is used now.
  Status touch(const std::filesystem::path& cache) const;

  // The most recently used first. Nothing if there is no such folder.
  std::vector<CacheFile> list() const;
  // Removes files until at most `bytes_max` are left, or only files in use and `keep`. What it
  // removed.
  Result<std::vector<CacheFile>> shrink(std::uint64_t bytes_max,
                                        const std::filesystem::path& keep = {}) const;

 private:
  void sweep() const;

  const std::filesystem::path dir_;
};

}  // namespace yeto::data
