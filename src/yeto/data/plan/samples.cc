// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/plan/samples.h"

#include <algorithm>
#include <limits>
#include <utility>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

constexpr std::uint32_t kSeqLenMost = 1U << 24;
constexpr std::size_t kListed = 20;

constexpr std::array<std::string_view, 6> kOverlongNames{"drop",  "left",  "right",
                                                         "split", "error", "parts"};
constexpr std::array<std::string_view, kLosses> kLossNames{
    "too-long", "answer-too-long", "prompt-too-long", "no-target", "equal-answers"};

// Where the last stretch of trained tokens begins and ends: the last answer with its reasoning and
// calls, or the completion. 0, 0 for a row without spans.
struct Stretch {
  std::uint32_t begin = 0;
  std::uint32_t end = 0;
};
Stretch last_sample_answer(std::span<const Span> spans) {
  if (spans.empty()) {
    return {};
  }
  Stretch out{spans.back().begin, spans.back().end};
  for (std::size_t i = spans.size() - 1; i-- > 0 && spans[i].end == out.begin;) {
    out.begin = spans[i].begin;
  }
  return out;
}

// Calls take(from, to, weight) for the targets of a sample, in positions of its row.
template <class Take>
void for_each_target(std::span<const Span> spans, const Sample& sample, Take&& take) {
  for (const Span& span : spans) {
    const std::uint32_t from = std::max<std::uint32_t>(span.begin, sample.first + 1);
    const std::uint32_t to = std::min<std::uint32_t>(span.end, sample.first + sample.tokens);
    if (from < to) {
      take(from, to, span.weight);
    }
  }
}

// An answer without its image would teach the model to guess, so a cut must leave every image.
bool cuts_image(const TokenCache& cache, const Sample& sample) {
  const std::span<const ImageEntry> images = cache.images(sample.row);
  const std::uint32_t first = sample.first;
  return !images.empty() && (images.front().begin < first + sample.begin_kept ||
                             images.back().end > first + sample.tokens);
}

// Lengths and how many rows have them, for quantiles.
std::uint32_t quantile(std::span<const std::uint64_t> counts, std::uint64_t total, double share) {
  const auto rank = static_cast<std::uint64_t>(share * static_cast<double>(total - 1));
  std::uint64_t seen = 0;
  for (std::size_t length = 0; length < counts.size(); ++length) {
    seen += counts[length];
    if (seen > rank) {
      return static_cast<std::uint32_t>(length);
    }
  }
  return 0;
}

}  // namespace

std::optional<Overlong> overlong_of(std::string_view name) {
  if (name == "turns") {  // The cache has shortened all rows, except those that came as token ids.
    return Overlong::kRight;
  }
  const auto at = std::find(kOverlongNames.begin(), kOverlongNames.end(), name);
  if (at == kOverlongNames.end()) {
    return std::nullopt;
  }
  return static_cast<Overlong>(at - kOverlongNames.begin());
}

std::string_view loss_name(Loss loss) { return kLossNames[static_cast<std::size_t>(loss)]; }

double Samples::weight_sum(const Sample& sample) const {
  if (has_labels_) {
    return 1;
  }
  if (!has_fractions_) {
    return sample.targets;  // without a look at the row
  }
  const RowEntry& row = cache_->rows()[sample.row];
  if (sample.tokens == row.tokens) {
    return row.weight_sum;
  }
  double sum = 0.0;
  for_each_target(cache_->spans(row), sample, [&](std::uint32_t from, std::uint32_t to, float w) {
    sum += static_cast<double>(w) * (to - from);
  });
  return sum;
}

// One row after the other.
class SampleMaker {
 public:
  SampleMaker(std::shared_ptr<const TokenCache> cache, const SampleOptions& options)
      : made_(new Samples), limit_(options.seq_len) {
    made_->cache_ = std::move(cache);
    made_->options_ = options;
  }

  Result<std::shared_ptr<const Samples>> make();
  Status check_losses() const;

 private:
  // `rows` are one row or a pair, and `longest` is one of them.
  Status add(std::uint32_t index, std::span<const RowEntry> rows, const RowEntry& longest);
  Status cut(std::uint32_t index, const RowEntry& row);
  void keep_labelled(std::uint32_t index, std::span<const RowEntry> rows);
  std::vector<std::int32_t> ids_of(const Sample& sample) const;
  void keep_left(std::uint32_t index, const RowEntry& row);
  void split(std::uint32_t index, const RowEntry& row, bool overlaps);
  // False: there is no target in it.
  bool keep(Sample sample);
  void keep_or_lose(const Sample& sample, const RowEntry& row);
  void lose(Loss loss, const RowEntry& row);
  void finish_report(std::span<const std::uint64_t> lengths);

  std::shared_ptr<Samples> made_;
  const std::uint32_t limit_;
};

Result<std::shared_ptr<const Samples>> SampleMaker::make() {
  const TokenCache& cache = *made_->cache_;
  const SampleOptions& options = made_->options_;
  if (limit_ < 2 || limit_ > kSeqLenMost) {
    return fail(ErrorCode::kRange, strf("the sequence length {} is out of range", limit_),
                "--seq-len", strf("use a value from 2 to {}", kSeqLenMost));
  }
  const auto is_held_out = [](const RowEntry& row) { return (row.flags & kValidationRow) != 0; };
  if (!options.validation && !cache.rows().empty() &&
      std::ranges::all_of(cache.rows(), is_held_out)) {
    return fail(ErrorCode::kData, "no row is left for training, because all are validation rows",
                "",
                "choose a smaller validation set; a row that is also in --val-data is not trained");
  }
  if (cache.rows().size() > std::numeric_limits<std::uint32_t>::max()) {
    return fail(ErrorCode::kRange,
                strf("the token cache has too many rows ({})", cache.rows().size()), "",
                "a run supports at most 4,294,967,295 rows");
  }
  std::vector<std::uint64_t> lengths(std::size_t{cache.counts().longest} + 1, 0);
  made_->source_begin_ = {0};
  made_->has_labels_ =
      !cache.rows().empty() && (cache.rows().front().flags & (kPreferenceRow | kPairRow)) != 0;
  if (made_->has_labels_ && options.overlong == Overlong::kSplit) {
    return fail(ErrorCode::kConflict, "preference data cannot be split into windows",
                "--overlong split", "choose --overlong drop, left, right or error");
  }
  const auto sides = static_cast<std::uint32_t>(made_->sequences_per_sample());
  for (std::uint32_t i = 0; i < cache.rows().size(); i += sides) {
    const RowEntry& row = cache.rows()[i];
    made_->source_begin_.resize(std::size_t{row.source} + 1, made_->samples_.size());
    const bool is_validation = (row.flags & kValidationRow) != 0;
    if (is_validation != options.validation || (options.source && *options.source != row.source)) {
      continue;
    }
    const std::span<const RowEntry> rows = cache.rows().subspan(i, sides);
    const RowEntry& longest = *std::ranges::max_element(rows, {}, &RowEntry::tokens);
    ++lengths[longest.tokens];
    YETO_TRY(add(i, rows, longest));
  }
  made_->source_begin_.push_back(made_->samples_.size());
  finish_report(lengths);
  return std::shared_ptr<const Samples>(made_);
}

// Fails if the length policy has left out all rows, or with `strict` any.
Status SampleMaker::check_losses() const {
  if (made_->samples_.empty()) {
    return fail(ErrorCode::kData,
                strf("no {} row has a trained token within the sequence length of {}",
                     made_->options_.validation ? "validation" : "training", limit_),
                "", "raise --seq-len, or look at the rows with `yeto data preview`");
  }
  const LengthReport& report = made_->report_;
  for (std::size_t i = 0; made_->options_.strict && i < kLosses; ++i) {
    if (report.lost[i] > 0) {
      return fail(ErrorCode::kData,
                  strf("--strict: rule {} drops {} row{} at --seq-len {}", kLossNames[i],
                       report.lost[i], report.lost[i] == 1 ? "" : "s", limit_),
                  strf("first {}", report.listed[i].front()),
                  "raise --seq-len, choose another --overlong, or remove --strict");
    }
  }
  return Unit{};
}

Status SampleMaker::add(std::uint32_t index, std::span<const RowEntry> rows,
                        const RowEntry& longest) {
  LengthReport& report = made_->report_;
  ++report.rows;
  for (const RowEntry& row : rows) {
    report.tokens += row.tokens;
    report.targets += row.targets;
  }
  const bool fits = longest.tokens <= limit_;
  const Overlong overlong = made_->options_.overlong;
  report.above += fits ? 0 : 1;
  if (made_->has_labels_ && (fits || overlong == Overlong::kLeft || overlong == Overlong::kRight)) {
    keep_labelled(index, rows);
  } else if (fits) {
    keep_or_lose({index, 0, 0, longest.tokens, 0}, longest);
  } else {
    return cut(index, longest);
  }
  return Unit{};
}

// Both sides of a pair lose the same first tokens, so that they still answer the same prompt.
void SampleMaker::keep_labelled(std::uint32_t index, std::span<const RowEntry> rows) {
  const TokenCache& cache = *made_->cache_;
  std::uint32_t first = 0;
  for (const RowEntry& row : rows) {
    if (made_->options_.overlong == Overlong::kLeft) {
      first = std::max(first, std::max(last_sample_answer(cache.spans(row)).end, limit_) - limit_);
    }
  }
  Sample whole{index, 0, 0, 0, 0};
  std::vector<Sample> sides;
  for (const RowEntry& row : rows) {
    const std::span<const Span> spans = cache.spans(row);
    if (first > 0 && (spans.empty() || spans.front().begin <= first)) {
      return lose(Loss::kAnswerLong, row);
    }
    const std::uint32_t begin_kept = (row.flags & kBeginTokenRow) != 0 && first > 0 ? 1 : 0;
    Sample side{index++, first, begin_kept, std::min(limit_, row.tokens - first), 0};
    if (cuts_image(cache, side)) {
      return lose(Loss::kTooLong, row);
    }
    for_each_target(spans, side, [&](std::uint32_t from, std::uint32_t to, float) {
      side.targets += to - from;
    });
    if (side.targets == 0) {
      return lose(Loss::kNoTarget, row);
    }
    whole.tokens += side.tokens;
    whole.targets += side.targets;
    sides.push_back(side);
  }
  if (sides.size() == 2) {
    if (whole.tokens == 2 * limit_ && ids_of(sides[0]) == ids_of(sides[1])) {
      return lose(Loss::kEqualAnswers, rows.front());
    }
    made_->sides_.insert(made_->sides_.end(), sides.begin(), sides.end());
  }
  made_->samples_.push_back(sides.size() == 2 ? whole : sides.front());
  made_->report_.sample_tokens += whole.tokens;
  made_->report_.sample_targets += whole.targets;
}

std::vector<std::int32_t> SampleMaker::ids_of(const Sample& sample) const {
  std::vector<std::int32_t> ids(sample.tokens);
  made_->cache_->copy_ids(made_->cache_->rows()[sample.row], sample.first, ids);
  return ids;
}

Status SampleMaker::cut(std::uint32_t index, const RowEntry& row) {
  switch (made_->options_.overlong) {
    case Overlong::kDrop:
      lose(Loss::kTooLong, row);
      break;
    case Overlong::kLeft:
      keep_left(index, row);
      break;
    case Overlong::kRight:
      keep_or_lose({index, 0, 0, limit_, 0}, row);
      break;
    case Overlong::kSplit:
      split(index, row, false);
      break;
    case Overlong::kParts:
      if (row.targets + 1 >= row.tokens) {
        split(index, row, true);
      } else {
        lose(Loss::kTooLong, row);
      }
      break;
    case Overlong::kError:
      return fail(ErrorCode::kData,
                  strf("{}: the row has {} tokens, more than --seq-len {}",
                       made_->cache_->place(row), row.tokens, limit_),
                  "", "raise --seq-len, or choose --overlong drop, parts, left, right or split");
  }
  return Unit{};
}

void SampleMaker::keep_left(std::uint32_t index, const RowEntry& row) {
  const Stretch answer = last_sample_answer(made_->cache_->spans(row));
  const std::uint32_t begin_kept = (row.flags & kBeginTokenRow) != 0 ? 1 : 0;
  const bool is_completion = (row.flags & kCompletionRow) != 0;
  if (is_completion && answer.begin > limit_) {
    return lose(Loss::kPromptLong, row);
  }
  // A text that is trained from its beginning is no answer to anything: its end stays.
  const bool is_text = answer.begin <= 1 && !is_completion;
  if (!is_text && answer.end - answer.begin > limit_ - begin_kept) {
    return lose(Loss::kAnswerLong, row);
  }
  // What follows the last target teaches nothing.
  const std::uint32_t end = std::max(answer.end, limit_);
  keep_or_lose({index, end - limit_, begin_kept, limit_, 0}, row);
}

// A window's first token is no target. If windows overlap by one token, none is lost for that.
void SampleMaker::split(std::uint32_t index, const RowEntry& row, bool overlaps) {
  if (!made_->cache_->images(index).empty()) {
    return lose(Loss::kTooLong, row);
  }
  bool kept = false;
  for (std::uint32_t first = 0; first < row.tokens; first += limit_ - (overlaps ? 1 : 0)) {
    kept |= keep({index, first, 0, std::min(limit_, row.tokens - first), 0});
  }
  if (!kept) {
    lose(Loss::kNoTarget, row);
  }
}

bool SampleMaker::keep(Sample sample) {
  const RowEntry& row = made_->cache_->rows()[sample.row];
  if (sample.tokens == row.tokens) {
    sample.targets = row.targets;
  } else {
    for_each_target(
        made_->cache_->spans(row), sample,
        [&](std::uint32_t from, std::uint32_t to, float) { sample.targets += to - from; });
  }
  if (sample.targets == 0) {
    return false;
  }
  made_->samples_.push_back(sample);
  made_->has_fractions_ = made_->has_fractions_ || row.weight_sum != row.targets;
  made_->report_.sample_tokens += sample.tokens;
  made_->report_.sample_targets += sample.targets;
  return true;
}

void SampleMaker::keep_or_lose(const Sample& sample, const RowEntry& row) {
  if (cuts_image(*made_->cache_, sample)) {
    lose(Loss::kTooLong, row);
  } else if (!keep(sample)) {
    lose(Loss::kNoTarget, row);
  }
}

void SampleMaker::lose(Loss loss, const RowEntry& row) {
  const auto at = static_cast<std::size_t>(loss);
  ++made_->report_.lost[at];
  if (made_->report_.listed[at].size() < kListed) {
    made_->report_.listed[at].push_back(made_->cache_->place(row));
  }
}

void SampleMaker::finish_report(std::span<const std::uint64_t> lengths) {
  LengthReport& report = made_->report_;
  report.samples = made_->samples_.size();
  for (const Sample& one : made_->sides_.empty() ? made_->samples_ : made_->sides_) {
    const auto tokens = static_cast<double>(one.tokens);
    report.attended_tokens += tokens * tokens / static_cast<double>(report.sample_tokens);
  }
  if (report.rows > 0) {
    report.p50 = quantile(lengths, report.rows, 0.50);
    report.p90 = quantile(lengths, report.rows, 0.90);
    report.p99 = quantile(lengths, report.rows, 0.99);
    report.longest = quantile(lengths, report.rows, 1.0);
  }
}

Result<std::shared_ptr<const Samples>> Samples::make(std::shared_ptr<const TokenCache> cache,
                                                     const SampleOptions& options) {
  SampleMaker maker(std::move(cache), options);
  YETO_ASSIGN(std::shared_ptr<const Samples> out, maker.make());
  YETO_TRY(maker.check_losses());
  return out;
}

Result<LengthReport> Samples::measure(std::shared_ptr<const TokenCache> cache,
                                      SampleOptions options) {
  if (options.overlong == Overlong::kError) {
    options.overlong = Overlong::kDrop;
  }
  YETO_ASSIGN(const std::shared_ptr<const Samples> made,
              SampleMaker(std::move(cache), options).make());
  return made->report();
}

}  // namespace yeto::data
