// SPDX-License-Identifier: Apache-2.0
// The header of a token cache as bytes. Internal to this room and its tests.
#pragma once

#include <cstdint>
#include <vector>

#include "yeto/base/bytes.h"
#include "yeto/base/result.h"
#include "yeto/data/tokens/cache_format.h"

namespace yeto::data {

inline constexpr std::size_t kPage = 4096;  // the header's size; sections begin at multiples of it
inline constexpr std::uint32_t kCacheVersion = 1;
inline constexpr std::uint32_t kVocabularyMost = std::uint32_t{1} << 31;
inline constexpr std::uint32_t kNarrowVocabulary = 1U << 16;  // up to here ids take 2 bytes

enum class SectionKind : std::uint32_t {
  kRows = 1,
  kIds = 2,
  kSpans = 3,
  kMeta = 4,
  kImages = 5,
  kFiles = 6
};
inline constexpr std::size_t kSections = 4;
inline constexpr std::size_t kSectionsWithImages = 6;

struct Section {
  std::uint64_t offset = 0;
  std::uint64_t bytes = 0;
  Sha256 sha256{};
};

struct CacheHeader {
  CacheCounts counts;
  std::uint32_t vocabulary = 0;
  Sha256 key{};
  std::vector<Section> sections = std::vector<Section>(kSections);  // by kind

  std::uint32_t id_bytes() const { return vocabulary <= kNarrowVocabulary ? 2 : 4; }
  Section& section(SectionKind kind) { return sections[static_cast<std::uint32_t>(kind) - 1]; }
  const Section& section(SectionKind kind) const {
    return sections[static_cast<std::uint32_t>(kind) - 1];
  }
};

// One page.
Bytes encode_header(const CacheHeader& header);
// SHA-256 of the section table of an encoded header, but for the entry of META.
Sha256 rows_digest(ByteView page);
// Puts the CRC into an encoded header.
void seal_header(MutableByteView page);
// kDamaged, with `where` empty. `file_bytes`: the size of the whole file.
Result<CacheHeader> decode_header(ByteView page, std::uint64_t file_bytes);

}  // namespace yeto::data
