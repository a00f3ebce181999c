// SPDX-License-Identifier: Apache-2.0
// CacheStore: token caches below a URL, under their keys, so that machines with disks of their own
// tokenise once. Not thread-safe.
//
// It only saves work: a store that is away, or a damaged object, is a warning and the cache is made
// here. What the user has to mend is an error: kConfig (URL, bucket) and kSetup.
#pragma once

#include <filesystem>
#include <string>

#include "yeto/base/digest.h"
#include "yeto/base/result.h"
#include "yeto/data/build/cache_folder.h"
#include "yeto/data/rows/remote.h"

namespace yeto::data {

class CacheStore {
 public:
  CacheStore(const std::string& url, const CacheFolder& folder, const Sha256& key);

  // Brings the cache into the folder, with all digests checked, if the store has a good one.
  Status fetch();
  // Gives the store the folder's cache, unless it has a good one.
  Status publish();

 private:
  Status adopt(const std::filesystem::path& file) const;

  const CacheFolder folder_;
  const Sha256 key_;
  const std::string url_;  // of the object
  // There while the object is of no use. A file, because the check of a launch finds that out and
  // an island publishes.
  const std::filesystem::path damage_mark_;
  Remote remote_;
  bool away_ = false;  // it has not answered, and is not waited for again
};

}  // namespace yeto::data
