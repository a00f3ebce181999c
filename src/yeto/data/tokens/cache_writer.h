// SPDX-License-Identifier: Apache-2.0
// TokenCacheWriter: makes a token cache row by row. Memory does not grow with the rows, only with
// the distinct images; both go to temporary files beside the target, which appears under its name
// whole or not at all.
//
//   auto writer = TokenCacheWriter::create(path, {key, vocabulary, begin_id});
//   writer->add(row); …                        // in the order that the file is to have
//   writer->publish(meta, held_out_rows);      // durable under its name
//
// Equal rows and META give equal bytes. A process killed at any point leaves nothing under the
// final name, at most hidden files named unfinished_cache(). Not thread-safe.
#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string_view>

#include "yeto/base/result.h"
#include "yeto/data/tokens/cache_format.h"

namespace yeto::data {

struct CacheRow {
  std::span<const std::uint32_t> ids;  // at least one, all below the vocabulary
  std::span<const Span> spans;
  std::uint32_t source = 0;  // sources follow each other: never below that of the row before
  SourceRow source_row;
  bool validation = false;
  bool completion = false;             // from a row of kind "completion"
  std::uint32_t preference = 0;        // of kPreferenceRow, kRejectedRow and kPairRow
  std::span<const RowImage> images{};  // ascending and disjoint
};

struct CacheOptions {
  Sha256 key{};                  // what the content was made from; the file's name is its hex
  std::uint32_t vocabulary = 0;  // above every id
  std::optional<std::uint32_t> begin_id;  // the tokenizer's begin token, if it uses one
  // Called before each file operation ("create", "write", "sync", "publish", "sync-directory"); an
  // error it returns takes the operation's place. For tests of crashes and full disks.
  std::function<Status(std::string_view step)> before_step;
  Sha256 processor{};  // Of the image processor's settings; stored only if there are images.
};

class TokenCacheWriter {
 public:
  // The folder of `path` must exist. kRange for a vocabulary of 0, kIo.
  static Result<std::unique_ptr<TokenCacheWriter>> create(std::filesystem::path path,
                                                          CacheOptions options);
  virtual ~TokenCacheWriter() = default;  // without publish(): nothing is left
  TokenCacheWriter(const TokenCacheWriter&) = delete;
  TokenCacheWriter& operator=(const TokenCacheWriter&) = delete;

  // kData for a row that breaks the rules of the format (the writer stays usable), kIo.
  virtual Status add(const CacheRow& row) = 0;
  virtual const CacheCounts& counts() const = 0;
  virtual std::uint64_t image_bytes() const = 0;
  // Ends the file. `meta`: canonical JSON. `held_out`: ascending numbers of rows that turned out to
  // be validation rows after they were added. False: a cache of that name existed and stands as it
  // was. After any result only the destructor may be called. kData for no rows, kIo.
  virtual Result<bool> publish(std::string_view meta,
                               std::span<const std::uint64_t> held_out = {}) = 0;

 protected:
  TokenCacheWriter() = default;
};

// A file that a killed writer left behind, to be removed once no writer of the folder is alive.
bool unfinished_cache(const std::filesystem::path& path);

}  // namespace yeto::data
