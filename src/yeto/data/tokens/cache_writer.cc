// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/tokens/cache_writer.h"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cmath>
#include <limits>
#include <map>
#include <string>
#include <utility>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/rng.h"
#include "yeto/data/tokens/cache_header.h"

namespace yeto::data {
namespace {

namespace fs = std::filesystem;

constexpr std::size_t kBuffer = std::size_t{1} << 20;
constexpr std::string_view kTemporaryEnd = ".ytc.tmp";
constexpr std::uint64_t kRowMost = (std::uint64_t{1} << 40) - 1;
constexpr std::uint32_t kFileMost = (1U << 24) - 1;

using BeforeStep = std::function<Status(std::string_view)>;

// A file that bytes are appended to, in pieces of kBuffer.
class Appender {
 public:
  Status create(const fs::path& path, const BeforeStep& before_step) {
    path_ = path;
    before_step_ = &before_step;
    YETO_TRY(step("create"));
    file_ = FileHandle(::open(path.c_str(), O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0600));
    if (!file_) {
      return fail(io_error("cannot create file", path.string(), errno));
    }
    return Unit{};
  }
  // The file has no name from now on, and ends with the process.
  Status hide() {
    if (::unlink(path_.c_str()) != 0) {
      return fail(io_error("cannot remove file", path_.string(), errno));
    }
    return Unit{};
  }
  Status append(ByteView bytes) {
    bytes_ += bytes.size();
    ByteWriter(buffer_).raw(bytes);
    return buffer_.size() < kBuffer ? Status(Unit{}) : flush();
  }
  Status flush() {
    if (buffer_.empty()) {
      return Unit{};
    }
    YETO_TRY(step("write"));
    YETO_TRY(write_all(file_.get(), buffer_, path_));
    buffer_.clear();
    return Unit{};
  }
  Status sync() {
    YETO_TRY(flush());
    YETO_TRY(step("sync"));
    if (::fsync(file_.get()) != 0) {
      return fail(io_error("cannot sync file", path_.string(), errno));
    }
    return Unit{};
  }
  // Bytes [from, from + out.size()) of what was flushed.
  Status read(std::uint64_t from, MutableByteView out) const {
    while (!out.empty()) {
      const ssize_t count = ::pread(file_.get(), out.data(), out.size(), static_cast<off_t>(from));
      if (count < 0 && errno == EINTR) {
        continue;
      }
      if (count <= 0) {
        return fail(io_error("cannot read file", path_.string(), count < 0 ? errno : EIO));
      }
      from += static_cast<std::uint64_t>(count);
      out = out.subspan(static_cast<std::size_t>(count));
    }
    return Unit{};
  }
  Status rewind() {
    YETO_TRY(flush());
    if (::lseek(file_.get(), 0, SEEK_SET) != 0) {
      return fail(io_error("cannot write file", path_.string(), errno));
    }
    return Unit{};
  }
  std::uint64_t bytes() const { return bytes_; }
  const fs::path& path() const { return path_; }
  Status step(std::string_view what) const {
    return *before_step_ ? (*before_step_)(what) : Status(Unit{});
  }

 private:
  fs::path path_;
  const BeforeStep* before_step_ = nullptr;
  FileHandle file_;
  Bytes buffer_;
  std::uint64_t bytes_ = 0;
};

// `source`: of the row before.
std::string row_fault(const CacheRow& row, std::uint32_t vocabulary, std::uint32_t source) {
  if (row.ids.empty() || row.ids.size() > std::numeric_limits<std::int32_t>::max()) {
    return strf("a row of {} tokens", row.ids.size());
  }
  const std::uint32_t highest = *std::max_element(row.ids.begin(), row.ids.end());
  if (highest >= vocabulary) {
    return strf("token id {} is outside the vocabulary of {} tokens", highest, vocabulary);
  }
  std::uint32_t before = 0;
  for (const Span& span : row.spans) {
    if (span.begin < before || span.end <= span.begin || span.end > row.ids.size() ||
        !(span.weight > 0.0F && span.weight <= 1.0F)) {
      return strf("span [{}, {}) with weight {} in a row of {} tokens", span.begin, span.end,
                  span.weight, row.ids.size());
    }
    before = span.end;
  }
  before = 0;
  for (const RowImage& image : row.images) {
    if (image.begin < before || image.end <= image.begin || image.end > row.ids.size()) {
      return strf("an image at [{}, {}) in a row of {} tokens", image.begin, image.end,
                  row.ids.size());
    }
    before = image.end;
  }
  if (row.source_row.file > kFileMost || row.source_row.row > kRowMost) {
    return "the number of its file or row is too large";
  }
  if (row.source < source || row.source >= kSourcesMost) {
    return strf("a row of source {} after source {}; {} sources are possible", row.source, source,
                kSourcesMost);
  }
  return {};
}

class Writer final : public TokenCacheWriter {
 public:
  Writer(fs::path path, CacheOptions options)
      : path_(std::move(path)), options_(std::move(options)) {
    header_.vocabulary = options_.vocabulary;
    header_.key = options_.key;
  }
  ~Writer() override {
    if (!main_.path().empty()) {
      ::unlink(main_.path().c_str());
    }
  }

  Status start() {
    const std::string stem = strf(".{}.{:016x}", path_.filename().string(), random_u64());
    const fs::path folder = path_.parent_path();
    for (auto [file, name] : {std::pair{&rows_, ".rows"}, std::pair{&spans_, ".spans"}}) {
      YETO_TRY(
          file->create(folder / strf("{}{}{}", stem, name, kTemporaryEnd), options_.before_step));
      YETO_TRY(file->hide());
    }
    YETO_TRY(main_.create(folder / strf("{}{}", stem, kTemporaryEnd), options_.before_step));
    YETO_TRY(main_.append(Bytes(kPage)));  // the header's place
    begin_section(SectionKind::kIds);
    return Unit{};
  }

  Status add(const CacheRow& row) override;
  std::uint64_t image_bytes() const override { return files_.bytes(); }
  const CacheCounts& counts() const override { return header_.counts; }
  Result<bool> publish(std::string_view meta, std::span<const std::uint64_t> held_out) override;

 private:
  void begin_section(SectionKind kind) { header_.section(kind).offset = main_.bytes(); }
  Status append(ByteView bytes) {
    digest_->update(bytes);
    return main_.append(bytes);
  }
  Status end_section(SectionKind kind);
  Status copy_rows(std::span<const std::uint64_t> held_out);
  Status add_image(const RowImage& image);
  Status copy_section(SectionKind kind, Appender& from);
  Result<bool> give_name();

  const fs::path path_;
  const CacheOptions options_;
  Appender main_;
  Appender rows_;
  Appender spans_;
  Appender images_;  // This and the next are created at the first image.
  Appender files_;
  std::map<Sha256, std::uint64_t> file_offsets_;
  CacheHeader header_;
  std::uint32_t source_ = 0;  // of the last row
  std::unique_ptr<Sha256Stream> digest_ = std::make_unique<Sha256Stream>();
  std::vector<std::uint16_t> narrow_;  // ids of the row being added
};

Status Writer::add(const CacheRow& row) {
  const std::uint64_t first_span = spans_.bytes() / sizeof(Span);
  std::string fault = row_fault(row, options_.vocabulary, source_);
  if (fault.empty() && first_span + row.spans.size() > std::numeric_limits<std::uint32_t>::max()) {
    fault = "the cache has 4,294,967,295 spans already";
  }
  if (!fault.empty()) {
    return fail(
        ErrorCode::kData, std::move(fault),
        strf("source {}, file {}, row {}", row.source, row.source_row.file, row.source_row.row));
  }
  source_ = row.source;
  CacheCounts& counts = header_.counts;
  RowEntry entry;
  entry.offset = counts.tokens;
  entry.source_row = row.source_row.packed();
  entry.tokens = static_cast<std::uint32_t>(row.ids.size());
  entry.first_span = static_cast<std::uint32_t>(first_span);
  entry.spans = static_cast<std::uint32_t>(row.spans.size());
  entry.source = row.source;
  entry.flags = (row.validation ? kValidationRow : 0) | (row.completion ? kCompletionRow : 0) |
                (row.ids.front() == options_.begin_id ? kBeginTokenRow : 0) | row.preference;
  for (const Span& span : row.spans) {
    const std::uint32_t count = span.end - std::max(span.begin, std::uint32_t{1});
    entry.targets += count;
    entry.weight_sum += static_cast<double>(span.weight) * count;
  }
  if (header_.id_bytes() == 2) {
    narrow_.assign(row.ids.begin(), row.ids.end());
    YETO_TRY(append(as_bytes_view(std::span<const std::uint16_t>(narrow_))));
  } else {
    YETO_TRY(append(as_bytes_view(row.ids)));
  }
  YETO_TRY(spans_.append(as_bytes_view(row.spans)));
  YETO_TRY(rows_.append(as_bytes_view(std::span<const RowEntry>(&entry, 1))));
  for (const RowImage& image : row.images) {
    YETO_TRY(add_image(image));
  }
  ++counts.rows;
  counts.tokens += entry.tokens;
  counts.targets += entry.targets;
  counts.longest = std::max(counts.longest, entry.tokens);
  return Unit{};
}

Status Writer::add_image(const RowImage& image) {
  if (file_offsets_.empty()) {
    for (Appender* file : {&images_, &files_}) {
      YETO_TRY(
          file->create(strf("{}{}", main_.path().string(), kTemporaryEnd), options_.before_step));
      YETO_TRY(file->hide());
    }
    YETO_TRY(files_.append(options_.processor));
  }
  const ByteView file = as_bytes_view(image.file);
  const auto [stored, is_new] = file_offsets_.emplace(sha256(file), files_.bytes());
  if (is_new) {
    YETO_TRY(files_.append(file));
  }
  const ImageEntry entry{header_.counts.rows, image.begin,    image.end,   image.width,
                         image.height,        stored->second, file.size(), stored->first};
  return images_.append(as_bytes_view(std::span<const ImageEntry>(&entry, 1)));
}

// Closes a section and fills up to the next page.
Status Writer::end_section(SectionKind kind) {
  Section& section = header_.section(kind);
  section.bytes = main_.bytes() - section.offset;
  section.sha256 = std::exchange(digest_, std::make_unique<Sha256Stream>())->finish();
  return main_.append(Bytes((kPage - main_.bytes() % kPage) % kPage));
}

Status Writer::copy_section(SectionKind kind, Appender& from) {
  begin_section(kind);
  YETO_TRY(from.flush());
  Bytes piece;
  for (std::uint64_t at = 0; at < from.bytes(); at += piece.size()) {
    piece.resize(std::min<std::uint64_t>(kBuffer, from.bytes() - at));
    YETO_TRY(from.read(at, piece));
    YETO_TRY(append(piece));
  }
  return end_section(kind);
}

Status Writer::copy_rows(std::span<const std::uint64_t> held_out) {
  constexpr std::uint64_t kPiece = kBuffer / sizeof(RowEntry);
  begin_section(SectionKind::kRows);
  YETO_TRY(rows_.flush());
  std::vector<RowEntry> piece;
  for (std::uint64_t at = 0; at < header_.counts.rows; at += piece.size()) {
    piece.resize(std::min(kPiece, header_.counts.rows - at));
    YETO_TRY(rows_.read(at * sizeof(RowEntry), {reinterpret_cast<std::uint8_t*>(piece.data()),
                                                piece.size() * sizeof(RowEntry)}));
    while (!held_out.empty() && held_out.front() < at + piece.size()) {
      if (held_out.front() < at) {
        return fail(ErrorCode::kRange, "the validation row indices are not in ascending order");
      }
      piece[held_out.front() - at].flags |= kValidationRow;
      held_out = held_out.subspan(1);
    }
    YETO_TRY(append(as_bytes_view(std::span<const RowEntry>(piece))));
  }
  if (!held_out.empty()) {
    return fail(ErrorCode::kRange, strf("validation row {} is out of range: there are {} rows",
                                        held_out.front(), header_.counts.rows));
  }
  return end_section(SectionKind::kRows);
}

// A link fails where a rename would replace.
Result<bool> Writer::give_name() {
  YETO_TRY(main_.step("publish"));
  if (::link(main_.path().c_str(), path_.c_str()) != 0) {
    if (errno == EEXIST) {
      return false;
    }
    return fail(io_error("cannot create file", path_.string(), errno));
  }
  ::unlink(main_.path().c_str());
  YETO_TRY(main_.step("sync-directory"));
  YETO_TRY(sync_directory(path_.parent_path()));
  return true;
}

Result<bool> Writer::publish(std::string_view meta, std::span<const std::uint64_t> held_out) {
  if (header_.counts.rows == 0) {
    return fail(ErrorCode::kData, "the token cache would have no rows", path_.string());
  }
  YETO_TRY(end_section(SectionKind::kIds));
  YETO_TRY(copy_section(SectionKind::kSpans, spans_));
  YETO_TRY(copy_rows(held_out));
  if (!file_offsets_.empty()) {  // Before META, whose size must not change the digest.
    header_.sections.resize(kSectionsWithImages);
    YETO_TRY(copy_section(SectionKind::kImages, images_));
    YETO_TRY(copy_section(SectionKind::kFiles, files_));
  }
  begin_section(SectionKind::kMeta);
  YETO_TRY(append(as_bytes_view(meta)));
  YETO_TRY(end_section(SectionKind::kMeta));
  // The header last: without it the file is no cache, whatever of it is on the disk.
  YETO_TRY(main_.sync());
  YETO_TRY(main_.rewind());
  YETO_TRY(main_.append(encode_header(header_)));
  YETO_TRY(main_.sync());
  return give_name();
}

}  // namespace

Result<std::unique_ptr<TokenCacheWriter>> TokenCacheWriter::create(fs::path path,
                                                                   CacheOptions options) {
  if (options.vocabulary == 0 || options.vocabulary > kVocabularyMost) {
    return fail(ErrorCode::kRange,
                strf("a vocabulary of {} tokens is not supported", options.vocabulary));
  }
  auto writer = std::make_unique<Writer>(std::move(path), std::move(options));
  YETO_TRY(writer->start());
  return std::unique_ptr<TokenCacheWriter>(std::move(writer));
}

bool unfinished_cache(const fs::path& path) {
  const std::string name = path.filename().string();
  return name.starts_with('.') && name.ends_with(kTemporaryEnd);
}

}  // namespace yeto::data
