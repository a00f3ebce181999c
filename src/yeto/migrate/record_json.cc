// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <cmath>
#include <numeric>
#include <regex>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/migrate/flags_impl.h"
#include "yeto/migrate/record.h"
#include "yeto/migrate/sources.h"

namespace yeto::migrate {
namespace {

using config::FlagValues;

// This key marks the check of an upgraded record. It goes when a resume stores a new check.
constexpr const char* kMark = "upgraded";

// Versions 2 and 3, and RL, have their values only in a sentence.
std::optional<double> number_in_sentence(const Json& check, const char* pattern) {
  const std::string sentence = text_in(check, "training");
  std::smatch found;
  std::string text = std::regex_search(sentence, found, std::regex(pattern)) ? found.str(1) : "";
  std::erase(text, ',');
  return number_of(text);
}

void set_if_automatic(FlagValues& flags, config::FlagName name, std::string text) {
  if (flags.text(name, "auto") == "auto" && !text.empty()) {
    set_flag(flags, name, std::move(text));
  }
}

void record_rate(FlagValues& flags, const Json& check) {
  const bool is_full = flags.text("tuning") == "full";
  const double of_version_1 = is_full ? 1e-5 : 3e-4;
  const double rate =
      number_in(check, "learning_rate")
          .value_or(number_in_sentence(check, "learning rate ([0-9.e-]+)").value_or(of_version_1));
  set_if_automatic(flags, "inner-lr", strf("{:.5g}", rate / flags.number("lr-scale", 1)));
  set_if_automatic(flags, "weight-decay", is_full ? "0.01" : "0");
}

// The examples of an average step, on all islands together.
double stored_batch(const FlagValues& flags, const Json& check, const std::vector<int>& devices) {
  const auto islands = static_cast<double>(devices.size());
  if (const std::optional<double> examples = number_in(check, "batch_examples")) {
    return *examples;
  }
  if (const auto examples = number_in_sentence(check, "about ([0-9,]+) example")) {
    return *examples * (flags.text("exchange") == "gradients" ? 1 : islands);
  }
  const auto examples_per = [&](const char* unit) {
    return number_in(check, "trainable_rows").value_or(1) /
           std::max(1.0, number_in(check, unit).value_or(1));
  };
  if (flags.has("batch-tokens")) {
    return islands * flags.number("batch-tokens") * examples_per("tokens");
  }
  return number_of(flags.text("grad-accum")).value_or(4) *
         number_of(flags.text("micro-batch-size")).value_or(1) *
         std::max<double>(std::reduce(devices.begin(), devices.end()),
                          islands * flags.number("ranks")) *
         examples_per("bins");
}

// Returns whether the run had other batches than it gets today.
bool record_batch(FlagValues& flags, const Json& check, const std::vector<int>& devices) {
  const bool merges_weights = devices.size() > 1 && flags.text("exchange") != "gradients";
  const bool counted_sequences = number_of(flags.text("grad-accum")) || flags.has("batch-tokens") ||
                                 flags.has("global-batch-size");
  const bool counted_examples = flags.has("batch-examples");
  if (!counted_examples) {
    const double batch = std::clamp(stored_batch(flags, check, devices), 1.0, 1048576.0);
    set_flag(flags, "batch-examples", strf("{:.0f}", batch));
  }
  for (const config::FlagName name : config::FlagNames{
           "grad-accum", "batch-tokens", "global-batch-size", "min-global-batch-size"}) {
    flags.forget(name);
  }
  return !counted_examples && (recipe_version(flags) < 4 || merges_weights || counted_sequences);
}

// A default that gave wrong results is dropped.
void take_corrections(FlagValues& flags) {
  if (!flags.given("overlong") && flags.text("overlong") == "drop") {
    flags.forget("overlong");
  }
  if (!flags.given("rl-limit-reward")) {
    flags.forget("rl-limit-reward");
  }
}

// No stored check says whether the model has experts, or what its trained resolution is.
void record_open_values(FlagValues& flags, const Json& resolved) {
  if (number_of(text_in(resolved, "lora-expert-r")).value_or(0) > 0) {
    const auto rank = std::max<std::int64_t>(1, flags.integer("lora-r") / 8);
    set_if_automatic(flags, "lora-expert-r", std::to_string(rank));
  }
  for (const config::FlagName name :
       config::FlagNames{"lora-expert-r", "resolution", "overlong", "eval-every"}) {
    set_if_automatic(flags, name, text_in(resolved, name.data()));
  }
}

std::vector<data::SourceWord> source_words(const FlagValues& flags) {
  std::vector<data::SourceWord> out;
  for (const config::FlagName flag : config::FlagNames{"data", "val-data"}) {
    for (const std::string& text : flags.list(flag)) {
      out.push_back(data::parse_source(text).value_or(data::SourceWord{}));
    }
  }
  return out;
}

// Whether all sources have the same files and the same options.
bool has_same_sources(CheckedFlags stored, const Resume& now) {
  const Json then = member(try_parse_json(stored.check_json), "sources");
  const Json found = member(try_parse_json(now.check_json), "sources");
  const std::vector<data::SourceWord> before = source_words(stored.flags);
  const std::vector<data::SourceWord> words = source_words(now.flags);
  if (!then.is_array() || !found.is_array() || then.size() != words.size() ||
      found.size() != words.size() || before.size() != words.size()) {
    return false;
  }
  for (std::size_t i = 0; i < words.size(); ++i) {
    const auto is_same = [&](const char* key) {
      return !text_in(then[i], key).empty() && text_in(then[i], key) == text_in(found[i], key);
    };
    const auto is_recorded = [&](const Sha256& digest) {
      return hex(digest) == text_in(then[i], "content_sha256");
    };
    // A commit on the Hub stands for its files.
    if (data::text_with_place(before[i], "") != data::text_with_place(words[i], "") ||
        !(is_same("content_sha256") || is_same("revision") ||
          std::ranges::any_of(earlier_digests(words[i], now.downloads), is_recorded))) {
      return false;
    }
  }
  return true;
}

// Both directions are kept, so that no rule for --wire-dtype can contradict the checkpoint.
void keep_codecs(FlagValues& flags) {
  const auto push = config::FlagName::unchecked("push-dtype");
  const auto broadcast = config::FlagName::unchecked("bcast-dtype");
  if (flags.has(push) || flags.has(broadcast)) {
    for (const config::FlagName name : {push, broadcast}) {
      const std::string codec = flags.text(name, flags.text("wire-dtype", "auto"));
      set_flag(flags, "upgraded", strf("{}={}", name.data(), codec));
    }
  }
}

void upgrade_values(int format, CheckedFlags record, const std::vector<int>& devices) {
  FlagValues& flags = record.flags;
  Json check = format < kRecordFormat ? try_parse_json(record.check_json) : Json();
  if (!member(check, "cache").is_string()) {
    return;
  }
  if (format >= 2) {  // It has all its automatic values, and no version.
    set_if_automatic(flags, kRecipeVersion, std::to_string(kLastRecipe));
  }
  const int version = recipe_version(flags);
  const bool is_rl = flags.text("training-mode") == "rl";
  for (const auto& [name, text] : kept_flags(flags, text_in(check, "model_type"))) {
    set_flag(flags, name, text);
  }
  if (!member(check, "unused_fields").empty()) {
    set_flag(flags, "upgraded", kColumnNames);
  }
  flags.forget("strict");  // Its checks may have grown.
  record_rate(flags, check);
  const bool has_other_batches = format < 2 && !is_rl && record_batch(flags, check, devices);
  if (const std::optional<double> length = number_in(check, "seq_len")) {
    set_flag(flags, "seq-len", strf("{:.0f}", *length));
  }
  if (const Json& rl = member(check, "rl"); rl.is_object()) {
    set_if_automatic(flags, "rl-backend", text_in(rl, "backend"));
    set_if_automatic(flags, "rl-max-policy-age",
                     strf("{:.0f}", number_in(rl, "max_policy_age").value_or(0)));
  }
  if (format < 2 && version < kLastRecipe) {
    take_corrections(flags);
  }
  check[kMark] = {{"recipe_version", version}, {"has_other_batches", has_other_batches}};
  record.check_json = compact_json(check);
}

}  // namespace

void upgrade_record(int format, CheckedFlags record, const std::vector<int>& devices) {
  upgrade_values(format, record, devices);
  keep_removed_values(record.flags, record.flags);
  keep_codecs(record.flags);
  for (const std::string_view name : kRemovedFlags) {
    record.flags.forget(config::FlagName::unchecked(name));
  }
}

std::optional<std::string> accept_todays_rules(CheckedFlags stored, const Resume& now) {
  Json then = try_parse_json(stored.check_json);
  const Json found = try_parse_json(now.check_json);
  const Json mark = member(then, kMark);
  const bool had_other_rules = member(mark, "recipe_version") != kLastRecipe;
  const bool has_other_tokens = text_in(then, "cache") != text_in(found, "cache");
  const bool has_same_files = mark.is_object() && has_same_sources(stored, now);
  if (!mark.is_object() || (has_other_tokens && !has_same_files)) {
    return std::nullopt;
  }
  record_open_values(stored.flags, member(found, "resolved"));
  if (now.term > 0) {
    set_flag(stored.flags, "upgraded", strf("term={}", now.term));
  }
  if (had_other_rules || has_other_tokens) {
    set_flag(stored.flags, "upgraded",
             strf("data={}:{}", text_in(then, "cache"), text_in(found, "cache")));
  }
  const double before = number_in(then, "tokens").value_or(0);
  if (const double today = number_in(found, "tokens").value_or(0); before > 0 && today != before) {
    set_flag(stored.flags, "upgraded", strf("tokens={:.0f}", now.tokens * (today / before - 1)));
  }
  const auto examples = [](const Json& check) {
    return number_in(check, "trainable_rows").value_or(0);
  };
  std::string change;
  if (has_other_tokens || examples(then) != examples(found)) {
    change = strf("read the same files differently ({:.0f} examples then, {:.0f} now)",
                  examples(then), examples(found));
  } else if (member(mark, "has_other_batches") == true) {
    change = strf("formed its batches differently (a step now has {} examples)",
                  now.flags.text("batch-examples"));
  } else if (had_other_rules && now.flags.text("training-mode") == "rl") {
    change = "gave other rewards to episodes that reach a limit";
  }
  if (has_same_files) {
    then["cache"] = member(found, "cache");
    then["sources"] = member(found, "sources");
    stored.check_json = compact_json(then);
  }
  return change.empty()
             ? ""
             : strf(
                   "an earlier release started this run, and {}; the run keeps its weights, "
                   "optimizer state and progress, and continues under today's rules",
                   change);
}

}  // namespace yeto::migrate
