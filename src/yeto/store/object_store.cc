// SPDX-License-Identifier: Apache-2.0
#include "yeto/store/object_store.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/store/key.h"

namespace yeto::store {

Status check_key(std::string_view key) {
  const auto allowed = [](char c) {
    return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || (c >= '0' && c <= '9') || c == '.' ||
           c == '_' || c == '-';
  };
  if (key.empty() || key.size() > kMaxKeyBytes || key.front() == '.' ||
      !std::ranges::all_of(key, allowed)) {
    return fail(ErrorCode::kConfig, "an object store key must be a plain file name",
                strf("key \"{}\"", key.substr(0, kMaxKeyBytes)),
                "use letters, digits and ._- and no leading dot");
  }
  return Unit{};
}

Error too_large(std::string_view key, std::uint64_t bytes, std::uint64_t max_bytes) {
  return Error{ErrorCode::kData,
               strf("the object has {} bytes, more than the limit of {}", bytes, max_bytes),
               std::string(key), ""};
}

Result<bool> ObjectStore::put(std::string_view key, std::string_view text, PutMode mode) {
  const ByteView part = as_bytes_view(text);
  return put(key, {&part, 1}, mode);
}

std::optional<std::filesystem::path> ObjectStore::file_of(std::string_view) const {
  return std::nullopt;
}

Status ObjectStore::upload(std::string_view key, const std::filesystem::path& path,
                           std::uint64_t max_bytes) {
  YETO_ASSIGN(const std::string bytes, read_text_file(path, max_bytes));
  YETO_TRY(put(key, bytes, PutMode::kReplace));
  return Unit{};
}

Status ObjectStore::download(std::string_view key, const std::filesystem::path& path,
                             std::uint64_t max_bytes) const {
  YETO_ASSIGN(const Bytes bytes, get(key, max_bytes));
  return write_file_atomic(path, bytes);
}

Result<bool> MemoryStore::put(std::string_view key, std::span<const ByteView> parts, PutMode mode) {
  YETO_TRY(check_key(key));
  Bytes blob;
  for (const ByteView part : parts) {
    blob.insert(blob.end(), part.begin(), part.end());
  }
  MutexLock lock(mutex_);
  if (mode == PutMode::kCreate && blobs_.contains(key)) {
    return false;
  }
  blobs_.insert_or_assign(std::string(key), std::move(blob));
  return true;
}

Result<Bytes> MemoryStore::get(std::string_view key, std::uint64_t max_bytes) const {
  YETO_TRY(check_key(key));
  MutexLock lock(mutex_);
  const auto found = blobs_.find(key);
  if (found == blobs_.end()) {
    return fail(ErrorCode::kNotFound, "there is no such object", std::string(key));
  }
  if (found->second.size() > max_bytes) {
    return fail(too_large(key, found->second.size(), max_bytes));
  }
  return found->second;
}

Result<std::vector<std::string>> MemoryStore::list() const {
  MutexLock lock(mutex_);
  std::vector<std::string> keys;
  for (const auto& [key, blob] : blobs_) {
    keys.push_back(key);
  }
  return keys;
}

Status MemoryStore::remove(std::string_view key) {
  YETO_TRY(check_key(key));
  MutexLock lock(mutex_);
  blobs_.erase(std::string(key));
  return Unit{};
}

Status MemoryStore::remove_unfinished() { return Unit{}; }

std::string MemoryStore::place() const { return "memory"; }

}  // namespace yeto::store
