// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/tokens/cache_header.h"

#include <algorithm>
#include <string_view>
#include <utility>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

constexpr std::string_view kMagic = "YTOKENS1";
constexpr std::size_t kSectionCount = 52;  // where the number of sections stands
constexpr std::size_t kTable = 88;         // where the section table begins
constexpr std::size_t kEntryBytes = 56;
constexpr std::size_t kTableBytes = kSections * kEntryBytes;
constexpr std::size_t kCrc = kPage - 4;

Error damaged(std::string what) { return {ErrorCode::kDamaged, std::move(what), {}, {}}; }

// The sizes that the counts ask for.
std::string size_fault(const CacheHeader& header) {
  const CacheCounts& counts = header.counts;
  // No product below can overflow: the counts are at most the bytes of the file.
  if (counts.rows == 0 ||
      header.section(SectionKind::kRows).bytes != counts.rows * sizeof(RowEntry)) {
    return strf("{} rows do not fill a section of {} bytes", counts.rows,
                header.section(SectionKind::kRows).bytes);
  }
  if (header.section(SectionKind::kIds).bytes != counts.tokens * header.id_bytes()) {
    return strf("{} tokens do not fill a section of {} bytes", counts.tokens,
                header.section(SectionKind::kIds).bytes);
  }
  if (header.section(SectionKind::kSpans).bytes % sizeof(Span) != 0) {
    return "the span section is truncated";
  }
  return {};
}

}  // namespace

Bytes encode_header(const CacheHeader& header) {
  Bytes page;
  page.reserve(kPage);
  ByteWriter out(page);
  out.raw(as_bytes_view(kMagic));
  out.number(kCacheVersion);
  out.number(static_cast<std::uint32_t>(kPage));
  out.number(header.counts.rows);
  out.number(header.counts.tokens);
  out.number(header.counts.targets);
  out.number(header.vocabulary);
  out.number(header.id_bytes());
  out.number(header.counts.longest);
  out.number(static_cast<std::uint32_t>(header.sections.size()));
  out.raw(header.key);
  for (std::uint32_t i = 0; i < header.sections.size(); ++i) {
    const Section& section = header.sections[i];
    out.number(i + 1);
    out.number(std::uint32_t{0});
    out.number(section.offset);
    out.number(section.bytes);
    out.raw(section.sha256);
  }
  YETO_CHECK(page.size() == kTable + header.sections.size() * kEntryBytes,
             "the header is not as it is read");
  page.resize(kPage);
  seal_header(page);
  return page;
}

Sha256 rows_digest(ByteView page) {
  Sha256Stream digest;
  digest.update(page.subspan(kTable, kTableBytes - kEntryBytes));  // META follows these
  if (page[kSectionCount] == kSectionsWithImages) {
    digest.update(page.subspan(kTable + kTableBytes, 2 * kEntryBytes));
  }
  return digest.finish();
}

void seal_header(MutableByteView page) {
  const std::uint32_t crc = crc32c(ByteView(page).first(kCrc));
  std::memcpy(page.data() + kCrc, &crc, sizeof crc);
}

Result<CacheHeader> decode_header(ByteView page, std::uint64_t file_bytes) {
  if (page.size() < kPage || !std::equal(kMagic.begin(), kMagic.end(), page.begin())) {
    return fail(damaged("the file is not a token cache"));
  }
  std::uint32_t crc = 0;
  std::memcpy(&crc, page.data() + kCrc, sizeof crc);
  ByteReader in(page.first(kPage).subspan(kMagic.size()));
  CacheHeader header;
  CacheCounts& counts = header.counts;
  std::uint32_t version = 0;
  std::uint32_t bytes = 0;
  std::uint32_t id_bytes = 0;
  std::uint32_t sections = 0;
  ByteView key;
  // A page always holds these.
  const bool there = in.number(version) && in.number(bytes) && in.number(counts.rows) &&
                     in.number(counts.tokens) && in.number(counts.targets) &&
                     in.number(header.vocabulary) && in.number(id_bytes) &&
                     in.number(counts.longest) && in.number(sections) && in.raw(32, key);
  if (!there || version != kCacheVersion || bytes != kPage) {
    return fail(damaged(strf("token cache version {} is not supported", version)));
  }
  if (crc != crc32c(page.first(kCrc))) {
    return fail(damaged("the header's checksum is wrong"));
  }
  if (header.vocabulary == 0 || header.vocabulary > kVocabularyMost ||
      id_bytes != header.id_bytes() || (sections != kSections && sections != kSectionsWithImages) ||
      counts.tokens > file_bytes || counts.rows > file_bytes) {
    return fail(damaged("the header is inconsistent"));
  }
  std::copy(key.begin(), key.end(), header.key.begin());
  header.sections.resize(sections);
  for (std::uint32_t i = 0; i < sections; ++i) {
    Section& section = header.sections[i];
    std::uint32_t kind = 0;
    std::uint32_t flags = 0;
    ByteView digest;
    if (!in.number(kind) || !in.number(flags) || !in.number(section.offset) ||
        !in.number(section.bytes) || !in.raw(32, digest) || kind != i + 1 || flags != 0 ||
        section.offset % kPage != 0 || section.offset < kPage || section.offset > file_bytes ||
        section.bytes > file_bytes - section.offset) {
      return fail(damaged(strf("section {} lies outside the file of {} bytes", i + 1, file_bytes)));
    }
    std::copy(digest.begin(), digest.end(), section.sha256.begin());
  }
  if (std::string fault = size_fault(header); !fault.empty()) {
    return fail(damaged(std::move(fault)));
  }
  return header;
}

}  // namespace yeto::data
