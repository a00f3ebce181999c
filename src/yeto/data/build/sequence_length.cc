// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/build/sequence_length.h"

#include <algorithm>
#include <cmath>
#include <span>
#include <utility>
#include <vector>

#include "yeto/base/format.h"

namespace yeto::data {
namespace {

constexpr double kShareWanted = 0.99;  // Of the target tokens, at the automatic length.
constexpr double kShareMin = 0.95;     // Less is a problem.
constexpr std::uint32_t kSeqLenMax = 1U << 20;
// Outliers are the longest row, or the longest of each thousand, if all others are less than half
// as long. In very little data, no length is unusual.
constexpr double kShareMinWithoutOneRow = 0.9;  // Small data often has one very long row.
constexpr std::size_t kRowsPerOutlier = 1000;
constexpr std::size_t kRowsForOutliersMin = 10;

struct RowSize {
  std::uint32_t tokens = 0;  // Of a pair, those of its longer side.
  std::uint64_t targets = 0;
};

// Shortest first.
std::vector<RowSize> training_rows(const TokenCache& cache) {
  std::vector<RowSize> out;
  for (const RowEntry& row : cache.rows()) {
    if ((row.flags & kValidationRow) != 0) {
      continue;
    }
    if (!cache.has_pairs() || (row.flags & kRejectedRow) == 0) {
      out.emplace_back();
    }
    out.back() = {std::max(out.back().tokens, row.tokens), out.back().targets + row.targets};
  }
  std::ranges::sort(out, {}, &RowSize::tokens);
  return out;
}

std::uint32_t rounded_length(std::uint32_t tokens) {
  const std::uint32_t steps = (std::min(tokens, kSeqLenMax) + kSeqLenStep - 1) / kSeqLenStep;
  return std::max(kDefaultSeqLen, steps * kSeqLenStep);
}

// The shortest length at which whole rows have the wanted share of the targets.
std::uint32_t length_for_targets(std::span<const RowSize> rows) {
  double missing = 0;
  for (const RowSize& row : rows) {
    missing += kShareWanted * static_cast<double>(row.targets);
  }
  std::uint32_t tokens = 0;
  for (const RowSize& row : rows) {
    tokens = missing > 0 ? row.tokens : tokens;
    missing -= static_cast<double>(row.targets);
  }
  return rounded_length(tokens);
}

std::span<const RowSize> without_outliers(std::span<const RowSize> rows) {
  if (rows.size() < kRowsForOutliersMin) {
    return rows;
  }
  const std::size_t outliers = std::max<std::size_t>(1, rows.size() / kRowsPerOutlier);
  const std::span<const RowSize> others = rows.first(rows.size() - outliers);
  return others.back().tokens < rows.back().tokens / 2 ? others : rows;
}

// Another trainer's conventions include what it does with long rows.
bool splits_long_rows(const BuildRecipe& recipe) {
  if (!recipe.overlong.empty()) {
    return recipe.overlong == "parts";
  }
  return recipe.rows.preference == Preference::kNone && recipe.conventions.empty();
}

// The lengths to try, shortest first. `built` has the rows whole, unless both flags are given.
std::vector<std::uint32_t> candidate_lengths(const BuildRecipe& recipe, const BuiltCache& built,
                                             const CacheMeta& meta) {
  const std::uint32_t given = recipe.seq_len.value_or(kDefaultSeqLen);
  if (given != kDefaultSeqLen || recipe.overlong == "turns") {
    return {given};
  }
  // The learner gets the default length as a flag too, so that one is always within the context.
  const std::uint32_t longest = std::max(built.cache->counts().longest, meta.split.longest);
  const std::uint32_t context = built.model.context;
  const bool is_capped = context > 0 && context < given && context < longest;
  if (is_capped) {
    return {context};
  }
  if (recipe.seq_len || recipe.overlong == "split" || longest <= given) {
    return {given};
  }
  const auto in_context = [&](std::uint32_t length) {
    return context > 0 ? std::min(length, context) : length;
  };
  if (recipe.overlong == "error") {
    return {in_context(rounded_length(longest))};
  }
  const std::vector<RowSize> rows = training_rows(*built.cache);
  const std::uint32_t whole = in_context(length_for_targets(rows));
  const std::uint32_t usual = in_context(length_for_targets(without_outliers(rows)));
  return usual < whole && splits_long_rows(recipe) ? std::vector{usual, whole} : std::vector{whole};
}

SampleOptions sample_options(std::uint32_t seq_len, const std::string& overlong) {
  SampleOptions out;
  out.seq_len = seq_len;
  out.overlong = overlong_of(overlong).value();
  return out;
}

Result<FittedData> measured(BuiltCache built, std::uint32_t seq_len, std::string overlong) {
  YETO_ASSIGN(CacheMeta meta, parse_meta(built.cache->meta(), built.sources));
  YETO_ASSIGN(LengthReport lengths,
              Samples::measure(built.cache, sample_options(seq_len, overlong)));
  return FittedData{std::move(built), std::move(meta), seq_len, std::move(overlong),
                    std::move(lengths)};
}

// `first` is the cache that was built before the length was chosen.
Result<FittedData> at_length(std::uint32_t seq_len, const BuiltCache& first, BuildRecipe recipe,
                             const BuildSettings& settings, const BuildHooks& hooks) {
  const bool is_given = !recipe.overlong.empty();
  YETO_ASSIGN(FittedData whole, measured(first, seq_len, is_given ? recipe.overlong : "drop"));
  const bool is_done =
      is_given ? recipe.seq_len == seq_len : first.cache->counts().longest <= seq_len;
  if (is_done || !splits_long_rows(recipe)) {
    return whole;
  }
  recipe.seq_len = seq_len;
  recipe.overlong = "parts";
  YETO_ASSIGN(BuiltCache built, build_cache(recipe, settings, hooks));
  YETO_ASSIGN(FittedData parts, measured(std::move(built), seq_len, recipe.overlong));
  const bool helps =
      parts.meta.split.rows > 0 || parts.lengths.sample_targets > whole.lengths.sample_targets;
  return is_given || helps ? parts : whole;
}

std::string length_remedy(const FittedData& data, const BuildRecipe& recipe) {
  const std::uint32_t needed = length_for_targets(training_rows(*data.built.cache));
  const std::uint32_t context = data.built.model.context;
  std::string out = strf("pass --seq-len {}", context > 0 ? std::min(needed, context) : needed);
  if (context > 0 && context <= data.seq_len) {
    out = strf("use a model with a context of {} tokens", needed);
  }
  const bool could_split = !splits_long_rows(recipe) && recipe.rows.preference == Preference::kNone;
  return could_split ? out + ", or split long rows with --overlong parts" : out;
}

std::string remedy_for(const FittedData& data, const BuildRecipe& recipe) {
  const std::uint64_t too_long = data.lengths.targets - data.lengths.sample_targets;
  if (data.overlong == "turns") {
    return "raise --seq-len";
  }
  if (data.meta.dropped_targets > too_long) {
    return "fix the rows that `yeto data check` lists as dropped";
  }
  return length_remedy(data, recipe);
}

// Rounded down, so that 100 % means all.
double percent(double share) { return std::floor(1000 * share) / 10; }

std::string counted(std::uint64_t count, std::string_view noun) {
  return strf("{} {}{}", count, noun, count == 1 ? "" : "s");
}

}  // namespace

double FittedData::trained_share() const {
  return all_targets() == 0
             ? 0
             : static_cast<double>(lengths.sample_targets) / static_cast<double>(all_targets());
}

Result<FittedData> build_at_length(const BuildRecipe& recipe, const BuildSettings& settings,
                                   const BuildHooks& given_hooks) {
  std::shared_ptr<WorkerPool> workers;
  BuildHooks hooks = given_hooks;
  hooks.kept_workers = &workers;
  BuildRecipe first_recipe = recipe;
  if (!recipe.seq_len && recipe.overlong == "parts") {
    first_recipe.overlong.clear();
  }
  YETO_ASSIGN(const BuiltCache first, build_cache(first_recipe, settings, hooks));
  YETO_ASSIGN(const CacheMeta meta, parse_meta(first.cache->meta(), first.sources));
  FittedData out;
  for (const std::uint32_t seq_len : candidate_lengths(recipe, first, meta)) {
    YETO_ASSIGN(out, at_length(seq_len, first, recipe, settings, hooks));
    const LengthReport& lengths = out.lengths;
    if (static_cast<double>(lengths.sample_targets) >=
        kShareWanted * static_cast<double>(lengths.targets)) {
      break;
    }
  }
  if (out.trained_share() < kShareMin && out.all_targets() > 0) {
    out.problem = "only " + trained_share_text(out);
    out.remedy = remedy_for(out, recipe);
  }
  const double least = std::min(out.lengths.above == 1 ? kShareMinWithoutOneRow : kShareMin,
                                1 - settings.tolerance.share);
  if (recipe.overlong.empty() && recipe.conventions.empty() &&
      static_cast<double>(out.lengths.sample_targets) <
          least * static_cast<double>(out.lengths.targets)) {
    out.refusal =
        Error{ErrorCode::kData, out.problem, "",
              strf("to train the long rows, {}\nto leave them out, pass --overlong {}\nto "
                   "train their beginnings, pass --overlong right",
                   length_remedy(out, recipe), out.overlong)};
  }
  return out;
}

Status check_length(const FittedData& data, bool strict) {
  if (data.refusal) {
    return fail(*data.refusal);
  }
  SampleOptions options = sample_options(data.seq_len, data.overlong);
  options.strict = strict;
  YETO_TRY(Samples::make(data.built.cache, options));
  return Unit{};
}

std::string trained_share_text(const FittedData& data) {
  return strf("{:g} % of the target tokens are trained at --seq-len {}",
              percent(data.trained_share()), data.seq_len);
}

std::string split_text(const SplitCounts& split) {
  if (split.rows == 0) {
    return "";
  }
  std::string out = strf("{} split into {}", counted(split.rows, "long conversation"),
                         counted(split.parts, "part"));
  if (split.shortened_outputs > 0) {
    out += strf("; {} shortened", counted(split.shortened_outputs, "tool output"));
  }
  if (split.shortened_others > 0) {
    out += strf("; {} shortened where they are only context, such as instructions",
                counted(split.shortened_others, "other message"));
  }
  return out;
}

}  // namespace yeto::data
