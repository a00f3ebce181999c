// SPDX-License-Identifier: Apache-2.0
// What stands in a token cache, KEY.ytc (docs/formats/token_cache.md): values shared by its writer
// and its reader. A row is one training sample: its token ids, and which of them carry loss.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>

#include "yeto/base/digest.h"

namespace yeto::data {

// Tokens [begin, end) of a row are trained with this weight. Spans of a row ascend and are
// disjoint.
struct Span {
  std::uint32_t begin = 0;
  std::uint32_t end = 0;
  float weight = 1.0F;  // above 0, at most 1
  bool operator==(const Span&) const = default;
};
static_assert(sizeof(Span) == 12);

inline constexpr std::uint32_t kSourcesMost = 1024;  // that a cache is made from

// Flags of a row.
inline constexpr std::uint32_t kValidationRow = 1;  // held out: never trained
inline constexpr std::uint32_t kCompletionRow =
    2;  // a prompt and its completion, not a conversation
inline constexpr std::uint32_t kBeginTokenRow = 4;  // the first id is the tokenizer's begin token
inline constexpr std::uint32_t kPreferenceRow = 8;  // has a label, and counts once in the loss
inline constexpr std::uint32_t kRejectedRow = 16;   // that label is bad
// Set in all rows of a cache or in none. Each chosen row is followed by its rejected one.
inline constexpr std::uint32_t kPairRow = 32;

// One entry of the section ROWS. The first token of a row has nothing to be predicted from, so it
// is neither counted in `targets` nor in `weight_sum`.
struct RowEntry {
  std::uint64_t offset = 0;      // of the first id, in ids
  std::uint64_t source_row = 0;  // SourceRow::packed()
  std::uint32_t tokens = 0;
  std::uint32_t targets = 0;
  std::uint32_t first_span = 0;
  std::uint32_t spans = 0;
  std::uint32_t source = 0;  // number of the source, as in META
  std::uint32_t flags = 0;
  double weight_sum = 0.0;  // of the targets
  bool operator==(const RowEntry&) const = default;
};
static_assert(sizeof(RowEntry) == 48);

// One entry of the section IMAGES. Entries ascend by row and token.
struct ImageEntry {
  std::uint64_t row = 0;
  std::uint32_t begin = 0;  // Tokens [begin, end) of the row stand for it, with their delimiters.
  std::uint32_t end = 0;
  std::uint32_t width = 0;  // In pixels, after EXIF rotation.
  std::uint32_t height = 0;
  std::uint64_t offset = 0;  // Of its file in the section FILES. Equal files are there once.
  std::uint64_t bytes = 0;
  Sha256 digest{};  // Of that file.
};
static_assert(sizeof(ImageEntry) == 72);

// An image on its way into a cache. The numbers are those of ImageEntry.
struct RowImage {
  std::uint32_t begin = 0;
  std::uint32_t end = 0;
  std::uint32_t width = 0;
  std::uint32_t height = 0;
  std::string file;
};

// Where a row came from within its source: the file's number (in reading order) and ROW of
// FILE:ROW.
struct SourceRow {
  std::uint32_t file = 0;  // below 2^24
  std::uint64_t row = 0;   // below 2^40
  std::uint64_t packed() const { return (std::uint64_t{file} << 40U) | row; }
  static SourceRow unpack(std::uint64_t packed) {
    return {static_cast<std::uint32_t>(packed >> 40U), packed & ((std::uint64_t{1} << 40U) - 1)};
  }
};

// The counts in a cache's header.
struct CacheCounts {
  std::uint64_t rows = 0;
  std::uint64_t tokens = 0;
  std::uint64_t targets = 0;
  std::uint32_t longest = 0;  // tokens of the longest row
  bool operator==(const CacheCounts&) const = default;
};

}  // namespace yeto::data
