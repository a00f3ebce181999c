// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/build/cache_store.h"

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/log.h"
#include "yeto/bridge/cancel_scope.h"
#include "yeto/data/tokens/cache_reader.h"

namespace yeto::data {
namespace {

namespace fs = std::filesystem;

Status tolerate(const Error& error) {
  if (error.code == ErrorCode::kConfig || error.code == ErrorCode::kSetup ||
      bridge::CancelScope::is_cancelled()) {
    return fail(error);
  }
  log(LogLevel::kWarn, "data", "continuing without --cache-store: {}", error.what);
  return Unit{};
}

}  // namespace

CacheStore::CacheStore(const std::string& url, const CacheFolder& folder, const Sha256& key)
    : folder_(folder),
      key_(key),
      url_((fs::path(url) / folder.path_of(key).filename()).string()),
      damage_mark_(folder.dir() / "downloads" / (hex(sha256(as_bytes_view(url_))) + ".damaged")),
      remote_(folder.dir() / "downloads") {}

Status CacheStore::fetch() {
  const Result<fs::path> file = remote_.fetch_object(url_);
  if (!file) {
    away_ = file.error().code != ErrorCode::kNotFound;
    return away_ ? tolerate(file.error()) : Status(Unit{});
  }
  const Status adopted = adopt(*file);
  folder_.remove(*file);
  if (!adopted && adopted.error().code == ErrorCode::kDamaged) {
    YETO_TRY(write_file_atomic(damage_mark_, url_));
  }
  return adopted ? adopted : tolerate(adopted.error());
}

Status CacheStore::adopt(const fs::path& file) const {
  YETO_ASSIGN(const auto cache, TokenCache::open(file));
  if (cache->key() != key_) {
    return fail(ErrorCode::kDamaged, strf("{} is the token cache of different data", url_));
  }
  std::error_code problem;
  fs::rename(file, folder_.path_of(key_), problem);
  if (problem) {
    return fail(io_error("cannot move the download", file.string(), problem.value()));
  }
  return Unit{};
}

Status CacheStore::publish() {
  if (away_) {
    return Unit{};
  }
  std::error_code problem;
  const bool replace = fs::exists(damage_mark_, problem);
  if (const Status put = remote_.put_object(url_, folder_.path_of(key_), replace); !put) {
    return tolerate(put.error());
  }
  fs::remove(damage_mark_, problem);
  return Unit{};
}

}  // namespace yeto::data
