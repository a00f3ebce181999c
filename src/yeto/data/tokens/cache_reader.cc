// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/tokens/cache_reader.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <limits>
#include <utility>
#include <vector>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/data/tokens/cache_header.h"
#include "yeto/data/tokens/cache_names.h"

namespace yeto::data {
namespace {

namespace fs = std::filesystem;

constexpr std::size_t kStampBytesMost = 1 << 16;
constexpr std::size_t kNamesBytesMost = std::size_t{1} << 28;
constexpr std::size_t kCheckedAtOnce = 4 << 20;  // Bytes.
constexpr std::size_t kStampLinesMost = 32;      // machines that share a folder; the oldest goes

// A section as values; its place and size were checked against the file.
template <class T>
std::span<const T> values_of(ByteView file, const Section& section) {
  const ByteView bytes = file.subspan(section.offset, section.bytes);
  return {reinterpret_cast<const T*>(bytes.data()), bytes.size() / sizeof(T)};
}

std::string host_name() {
  std::array<char, 256> name{};
  ::gethostname(name.data(), name.size() - 1);
  std::string text = name.data();
  std::replace_if(text.begin(), text.end(), [](char c) { return c <= ' '; }, '-');
  return text.empty() ? "-" : text;
}

// This machine and these bytes: any change of the file changes its size, inode or change time.
std::string stamp_line(const fs::path& path, const Sha256& digest) {
  struct stat info{};
  if (::stat(path.c_str(), &info) != 0) {
    return {};
  }
  return strf("{} {} {} {} {}", host_name(), hex(digest), info.st_size, info.st_ino, info.st_ctime);
}

std::vector<std::string> stamp_lines(const fs::path& cache) {
  std::vector<std::string> lines;
  const Result<std::string> text = read_text_file(check_stamp(cache), kStampBytesMost);
  for (std::size_t at = 0; text && at < text->size();) {
    const std::size_t end = std::min(text->find('\n', at), text->size());
    lines.push_back(text->substr(at, end - at));
    at = end + 1;
  }
  return lines;
}

// Its loss only costs another check.
void remember(const fs::path& cache, const std::string& line) {
  std::vector<std::string> lines = stamp_lines(cache);
  const std::string host = line.substr(0, line.find(' ') + 1);
  std::erase_if(lines, [&](const std::string& it) { return it.starts_with(host); });
  lines.push_back(line);
  std::string text;
  for (std::size_t i = lines.size() - std::min(lines.size(), kStampLinesMost); i < lines.size();
       ++i) {
    text += lines[i] + "\n";
  }
  static_cast<void>(write_file_atomic(check_stamp(cache), text, 0600));
}

std::string span_fault(std::span<const Span> spans, const RowEntry& row) {
  std::uint32_t before = 0;
  std::uint32_t targets = 0;
  double weights = 0.0;
  for (const Span& span : spans) {
    if (span.begin < before || span.end <= span.begin || span.end > row.tokens ||
        !(span.weight > 0.0F && span.weight <= 1.0F)) {
      return strf("a span [{}, {}) in {} tokens", span.begin, span.end, row.tokens);
    }
    before = span.end;
    const std::uint32_t count = span.end - std::max(span.begin, std::uint32_t{1});
    targets += count;
    weights += static_cast<double>(span.weight) * count;
  }
  if (targets != row.targets || weights != row.weight_sum) {
    return strf("{} trained tokens with total weight {} instead of {} with {}", targets, weights,
                row.targets, row.weight_sum);
  }
  return {};
}

template <class T>
std::uint32_t highest_id(ByteView ids) {
  T highest = 0;
  const auto* values = reinterpret_cast<const T*>(ids.data());
  for (std::size_t i = 0; i < ids.size() / sizeof(T); ++i) {
    highest = std::max(highest, values[i]);
  }
  return highest;
}

}  // namespace

fs::path check_stamp(const fs::path& cache) {
  return cache.parent_path() / strf(".{}.checked", cache.filename().string());
}

fs::path names_file(const fs::path& cache) {
  return cache.parent_path() / strf(".{}.names", cache.stem().string());
}

TokenCache::~TokenCache() {
  if (!file_.empty()) {
    ::munmap(const_cast<std::uint8_t*>(file_.data()), file_.size());
  }
}

Error TokenCache::damaged(std::string what) const {
  return {ErrorCode::kDamaged, std::move(what), path_.string(),
          "delete the file; the next run or `yeto data build` rebuilds it"};
}

Status TokenCache::map(const fs::path& path) {
  path_ = path;
  const FileHandle handle(::open(path.c_str(), O_RDONLY | O_CLOEXEC));
  if (!handle) {
    if (errno == ENOENT || errno == ENOTDIR) {
      return fail(ErrorCode::kNotFound, "token cache does not exist", path.string());
    }
    return fail(io_error("cannot open token cache", path.string(), errno));
  }
  // Where locks are not to be had, the cache is read all the same.
  lock_ = FileLock::take_existing(path, 0, FileLock::Mode::kShared).value_or(FileLock());
  struct stat info{};
  if (::fstat(handle.get(), &info) != 0) {
    return fail(io_error("cannot read token cache", path.string(), errno));
  }
  const auto bytes = static_cast<std::size_t>(info.st_size);
  if (!S_ISREG(info.st_mode) || bytes < kPage) {
    return fail(damaged(strf("the token cache is truncated ({} bytes)", bytes)));
  }
  void* const at = ::mmap(nullptr, bytes, PROT_READ, MAP_SHARED, handle.get(), 0);
  if (at == MAP_FAILED) {
    return fail(io_error("cannot map token cache", path.string(), errno));
  }
  file_ = {static_cast<const std::uint8_t*>(at), bytes};
  return Unit{};
}

Status TokenCache::read_header() {
  Result<CacheHeader> decoded = decode_header(file_.first(kPage), file_.size());
  if (!decoded) {
    return fail(damaged(std::move(decoded.error().what)));
  }
  const CacheHeader& header = *decoded;
  counts_ = header.counts;
  vocabulary_ = header.vocabulary;
  id_bytes_ = header.id_bytes();
  key_ = header.key;
  digest_ = rows_digest(file_.first(kPage));
  rows_ = values_of<RowEntry>(file_, header.section(SectionKind::kRows));
  spans_ = values_of<Span>(file_, header.section(SectionKind::kSpans));
  ids_ = file_.subspan(header.section(SectionKind::kIds).offset,
                       header.section(SectionKind::kIds).bytes);
  const std::span<const char> meta = values_of<char>(file_, header.section(SectionKind::kMeta));
  meta_ = {meta.data(), meta.size()};
  if (header.sections.size() == kSectionsWithImages) {
    images_ = values_of<ImageEntry>(file_, header.section(SectionKind::kImages));
    files_ = values_of<std::uint8_t>(file_, header.section(SectionKind::kFiles));
  }
  return Unit{};
}

// Rows lie back to back, so their sums are the counts of the header.
Status TokenCache::check_rows() const {
  CacheCounts sums;
  std::uint64_t spans = 0;
  std::uint32_t source = 0;
  for (const RowEntry& row : rows_) {
    if (row.offset != sums.tokens || row.tokens == 0 || row.first_span != spans ||
        row.tokens > counts_.tokens - sums.tokens || row.spans > spans_.size() - spans ||
        row.tokens > std::numeric_limits<std::int32_t>::max() || row.targets >= row.tokens ||
        row.source < source || row.source >= kSourcesMost ||
        (has_pairs() && ((row.flags & kRejectedRow) != 0) != (sums.rows % 2 == 1))) {
      return fail(damaged(strf("the index entry of row {} is inconsistent", sums.rows)));
    }
    ++sums.rows;
    sums.tokens += row.tokens;
    sums.targets += row.targets;
    sums.longest = std::max(sums.longest, row.tokens);
    spans += row.spans;
    source = row.source;
  }
  if (sums != counts_ || spans != spans_.size() || (has_pairs() && sums.rows % 2 == 1)) {
    return fail(damaged("the row totals do not match the header"));
  }
  return Unit{};
}

Status TokenCache::check_images() const {
  std::pair<std::uint64_t, std::uint32_t> reached;
  for (const ImageEntry& image : images_) {
    if (std::pair(image.row, image.begin) < reached || image.row >= rows_.size() ||
        image.end <= image.begin || image.end > rows_[image.row].tokens ||
        image.offset > files_.size() || image.bytes > files_.size() - image.offset) {
      return fail(damaged(strf("an image of row {} is inconsistent", image.row)));
    }
    reached = {image.row, image.end};
  }
  return Unit{};
}

std::span<const ImageEntry> TokenCache::images(std::uint64_t row) const {
  return {std::ranges::lower_bound(images_, row, {}, &ImageEntry::row),
          std::ranges::upper_bound(images_, row, {}, &ImageEntry::row)};
}

Status TokenCache::check_content() const {
  Result<CacheHeader> header = decode_header(file_.first(kPage), file_.size());
  if (!header) {
    return fail(damaged(std::move(header.error().what)));
  }
  const auto in_pieces = [this](ByteView bytes, const auto& look) {
    for (std::size_t at = 0; at < bytes.size(); at += kCheckedAtOnce) {
      look(bytes.subspan(at, std::min(kCheckedAtOnce, bytes.size() - at)));
      release_pages();
    }
  };
  for (std::size_t i = 0; i < header->sections.size(); ++i) {
    const Section& section = header->sections[i];
    Sha256Stream digest;
    in_pieces(file_.subspan(section.offset, section.bytes),
              [&](ByteView piece) { digest.update(piece); });
    if (digest.finish() != section.sha256) {
      return fail(damaged(strf("section {} does not match its checksum", i + 1)));
    }
  }
  for (std::size_t i = 0; i < rows_.size(); ++i) {
    if (std::string fault = span_fault(spans(rows_[i]), rows_[i]); !fault.empty()) {
      return fail(damaged(strf("row {} has {}", i, fault)));
    }
  }
  std::uint32_t highest = 0;
  in_pieces(ids_, [&](ByteView ids) {
    highest = std::max(
        highest, id_bytes_ == 2 ? highest_id<std::uint16_t>(ids) : highest_id<std::uint32_t>(ids));
  });
  if (highest >= vocabulary_) {
    return fail(
        damaged(strf("token id {} is outside the vocabulary of {} tokens", highest, vocabulary_)));
  }
  return Unit{};
}

Result<std::shared_ptr<const TokenCache>> TokenCache::open(const fs::path& path) {
  const std::shared_ptr<TokenCache> cache(new TokenCache);
  YETO_TRY(cache->map(path));
  YETO_TRY(cache->read_header());
  YETO_TRY(cache->check_rows());
  YETO_TRY(cache->check_images());
  const std::string line = stamp_line(path, cache->digest_);
  const std::vector<std::string> known = stamp_lines(path);
  if (line.empty() || std::find(known.begin(), known.end(), line) == known.end()) {
    YETO_TRY(cache->check_content());
    if (!line.empty()) {
      remember(path, line);
    }
  }
  return std::shared_ptr<const TokenCache>(cache);
}

void TokenCache::release_pages() const {
  ::madvise(const_cast<std::uint8_t*>(file_.data()), file_.size(), MADV_DONTNEED);
}

void TokenCache::copy_ids(const RowEntry& row, std::uint32_t first,
                          std::span<std::int32_t> out) const {
  const std::uint8_t* const from = ids_.data() + (row.offset + first) * id_bytes_;
  if (id_bytes_ == 4) {
    std::memcpy(out.data(), from, out.size_bytes());
    return;
  }
  const auto* const narrow = reinterpret_cast<const std::uint16_t*>(from);
  for (std::size_t i = 0; i < out.size(); ++i) {
    out[i] = narrow[i];
  }
}

std::string TokenCache::place(const RowEntry& row) const {
  const SourceRow at = SourceRow::unpack(row.source_row);
  const Result<std::string> names = read_text_file(names_file(path_), kNamesBytesMost);
  if (const auto name = names ? file_name(*names, row.source, at.file) : std::nullopt) {
    return strf("{}:{}", *name, at.row);
  }
  return strf("source {}, file {}, row {}", row.source, at.file, at.row);
}

}  // namespace yeto::data
