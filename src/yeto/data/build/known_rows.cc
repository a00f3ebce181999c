// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/build/known_rows.h"

#include <algorithm>
#include <cmath>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

constexpr std::uint64_t kTokensMappedMax = 1 << 20;
constexpr double kStrataPerDoubling = 8;
// The share of a source's bytes so far that a sampled row stands for. It is larger for long rows,
// which cost more to tokenize.
constexpr double kShareOfShortRow = 0.001;
constexpr double kShareOfLongRow = 0.01;

WorkerSample stored_sample(const TokenCache& cache, std::uint64_t index) {
  const RowEntry& row = cache.rows()[index];
  WorkerSample out;
  out.ids.resize(row.tokens);
  cache.copy_ids(row, 0, {reinterpret_cast<std::int32_t*>(out.ids.data()), row.tokens});
  for (const Span& span : cache.spans(row)) {
    out.spans.push_back({span.begin, span.end, span.weight});
  }
  for (const ImageEntry& image : cache.images(index)) {
    const ByteView file = cache.file_of(image);
    out.images.push_back(
        {image.begin, image.end, image.width, image.height, {file.begin(), file.end()}});
  }
  return out;
}

}  // namespace

std::size_t worker_bytes(const NormalRow& row) {
  return row.json.size() + row.image_bytes +
         (row.partner.empty() ? 0 : row.partner.front().json.size());
}

std::optional<EncodedRow> UnsplitRows::find(const NormalRow& row) {
  const std::pair wanted{row.place.source, SourceRow{row.place.file, row.place.number}.packed()};
  EncodedRow out;
  bool fits = true;
  for (; next_ < whole_->rows().size(); ++next_) {
    const RowEntry& entry = whole_->rows()[next_];
    const std::pair place{entry.source, entry.source_row};
    if (place > wanted) {
      break;
    }
    tokens_mapped_ += entry.tokens;
    if (place == wanted) {
      fits = fits && (entry.tokens <= seq_len_ || row.kind != RowKind::kChat);
      out.samples.push_back(stored_sample(*whole_, next_));
    }
  }
  if (tokens_mapped_ > kTokensMappedMax) {
    whole_->release_pages();
    tokens_mapped_ = 0;
  }
  return fits && !out.samples.empty() ? std::optional(std::move(out)) : std::nullopt;
}

RowSample::Draw RowSample::draw(const NormalRow& row) {
  if (std::exchange(source_, row.place.source) != row.place.source) {
    source_bytes_ = largest_ = 0;
  }
  const std::uint64_t bytes = worker_bytes(row);
  source_bytes_ += bytes;
  const auto size = static_cast<int>(kStrataPerDoubling * std::log2(bytes + 1));
  const Stratum stratum{source_, row.kind, row.image_bytes > 0, size};
  const auto [passed, is_first] = passed_bytes_.try_emplace(stratum);
  passed->second += bytes;
  const bool is_largest = bytes > largest_ + largest_ / 100;  // It may decide the length.
  const double share =
      std::clamp(static_cast<double>(bytes) / kExactBytes, kShareOfShortRow, kShareOfLongRow);
  if (!is_first && !is_largest && source_bytes_ > kExactBytes &&
      static_cast<double>(passed->second) < share * static_cast<double>(source_bytes_)) {
    return {stratum, false};
  }
  passed->second = 0;
  largest_ = std::max(largest_, bytes);
  return {stratum, true};
}

void RowSample::keep(const Stratum& stratum, const RowPlace& place, const EncodedRow& tokens) {
  if (!latest_.empty() && std::get<0>(latest_.begin()->first) != place.source) {
    latest_.clear();
  }
  latest_[stratum] = {place.text, tokens};
}

EncodedRow RowSample::impute(const Stratum& stratum) {
  auto [place, out] = latest_.at(stratum);
  const std::string assumed = "not tokenized, but assumed to be like " + place;
  for (RuleNote& note : out.notes) {
    note.text = assumed;
  }
  if (out.dropped) {
    out.dropped->text = assumed;
  }
  ++imputed_;
  return std::move(out);
}

}  // namespace yeto::data
