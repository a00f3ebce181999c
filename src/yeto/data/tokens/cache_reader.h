// SPDX-License-Identifier: Apache-2.0
// TokenCache: a token cache read without trust, mapped into memory. Thread-safe once opened. While
// it is open the file has a shared lock, so that who cleans the folder sees that it is in use.
//
// Each open checks sizes, bounds and the header's CRC. The digests of all sections, and every span
// and id, are checked once per machine: a hidden file beside the cache (check_stamp) says that it
// was done and for which bytes. Where that file cannot be written, each open checks everything.
#pragma once

#include <cstdint>
#include <filesystem>
#include <memory>
#include <span>
#include <string>
#include <string_view>

#include "yeto/base/bytes.h"
#include "yeto/base/file_lock.h"
#include "yeto/base/files.h"
#include "yeto/base/result.h"
#include "yeto/data/tokens/cache_format.h"

namespace yeto::data {

class TokenCache {
 public:
  // kNotFound; kDamaged with what is wrong and what to do; kIo.
  static Result<std::shared_ptr<const TokenCache>> open(const std::filesystem::path& path);
  ~TokenCache();
  TokenCache(const TokenCache&) = delete;
  TokenCache& operator=(const TokenCache&) = delete;

  const CacheCounts& counts() const { return counts_; }
  std::uint32_t vocabulary() const { return vocabulary_; }
  const Sha256& key() const { return key_; }
  // Equal for equal rows, ids, spans and images, whichever libraries have made them.
  const Sha256& digest() const { return digest_; }
  std::string_view meta() const { return meta_; }

  std::span<const RowEntry> rows() const { return rows_; }
  bool has_pairs() const { return !rows_.empty() && (rows_.front().flags & kPairRow) != 0; }
  std::span<const Span> spans(const RowEntry& row) const {
    return spans_.subspan(row.first_span, row.spans);
  }
  std::span<const ImageEntry> images() const { return images_; }
  std::span<const ImageEntry> images(std::uint64_t row) const;
  ByteView file_of(const ImageEntry& image) const {
    return files_.subspan(image.offset, image.bytes);
  }
  // Copies ids [first, first + out.size()) of a row.
  void copy_ids(const RowEntry& row, std::uint32_t first, std::span<std::int32_t> out) const;
  // Takes the pages that were read out of this process's memory. They can be read again.
  void release_pages() const;
  // "FILE:ROW" of a row, with the names in names_file(); without it "source 2, file 0, row 17".
  std::string place(const RowEntry& row) const;

 private:
  TokenCache() = default;
  Status map(const std::filesystem::path& path);
  Status read_header();
  Status check_rows() const;
  Status check_images() const;
  Status check_content() const;
  Error damaged(std::string what) const;

  std::filesystem::path path_;
  FileLock lock_;
  ByteView file_;  // the mapping
  CacheCounts counts_;
  std::uint32_t vocabulary_ = 0;
  std::uint32_t id_bytes_ = 0;
  Sha256 key_{};
  Sha256 digest_{};
  std::span<const RowEntry> rows_;
  ByteView ids_;
  std::span<const Span> spans_;
  std::span<const ImageEntry> images_;
  ByteView files_;
  std::string_view meta_;
};

// The hidden file that says that this machine has checked the cache. Remove it with the cache.
std::filesystem::path check_stamp(const std::filesystem::path& cache);
// A hidden JSON file beside the cache with the names of the files it was made from, for messages:
// sources[i].files[j]. They are not in the cache, since equal rows may lie under other names.
std::filesystem::path names_file(const std::filesystem::path& cache);

}  // namespace yeto::data
