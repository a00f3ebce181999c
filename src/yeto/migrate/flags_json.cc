// SPDX-License-Identifier: Apache-2.0
#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"
#include "yeto/migrate/flags_impl.h"

namespace yeto::migrate {
namespace {

using config::FlagName;
using config::FlagText;
using config::FlagValues;

// The number of KEY=N in --upgraded, or 0.
std::uint64_t upgraded_number(const FlagValues& flags, std::string_view key) {
  return static_cast<std::uint64_t>(
      std::clamp(number_of(kept_value(flags, key, "")).value_or(0), 0.0, 9e15));
}

std::string flag_text(const Json& value) {
  std::string out;
  for (const Json& one : value.is_array() ? value : Json::array({value})) {
    out += (out.empty() ? "" : "\n") + (one.is_string() ? one.get<std::string>() : one.dump());
  }
  return out;
}

FlagValues flags_of_recipe(const Json& recipe) {
  FlagValues out;
  const auto take = [&](std::string_view name) {
    std::string field(name);
    std::ranges::replace(field, '-', '_');
    if (const Json& value = member(recipe, field.c_str()); !value.is_null()) {
      out.set(FlagName::unchecked(name), {flag_text(value), "", "rule"});
    }
  };
  std::ranges::for_each(config::flag_table(), take, &config::FlagSpec::name);
  std::ranges::for_each(kRemovedFlags, take);
  return out;
}

// Whether today's automatic rank could give the experts an adapter that they did not have.
bool had_no_expert_adapter(const FlagValues& stored, int version) {
  const std::string rank = stored.text("lora-expert-r", "auto");
  const std::string targets = stored.text("lora-targets", "auto");
  const bool was_automatic = rank == "auto" && version >= 3 && stored.number("lora-dropout") == 0 &&
                             (targets == "auto" || targets == "all-linear");
  return version < 5 && !number_of(rank) && !was_automatic;
}

}  // namespace

int recipe_version(const FlagValues& stored) {
  const auto kept = static_cast<int>(upgraded_number(stored, "recipe"));
  return kept > 0 ? kept : static_cast<int>(stored.integer(kRecipeVersion, 1));
}

std::vector<FlagText> kept_flags(const FlagValues& stored, std::string_view model_type) {
  const int version = recipe_version(stored);
  const bool is_rl = stored.text("training-mode") == "rl";
  const bool is_text = stored.text("model-kind") != "diffusion";
  const bool is_text_lora = is_text && stored.text("tuning") != "full";
  const bool is_sd = model_type == "StableDiffusionPipeline";
  const bool is_unet = is_sd || model_type == "StableDiffusionXLPipeline";
  const struct {
    bool applies;
    FlagText flag;
  } table[] = {
      {version < 4 || (version == 4 && stored.has("conventions")),
       {"upgraded", strf("recipe={}", version)}},
      {is_text_lora && had_no_expert_adapter(stored, version), {"lora-expert-r", "0"}},
      {version < 3 && is_text_lora && !is_rl, {"freeze-stop-tokens", "true"}},
      {(version < 3 && is_text && stored.text("base-quantization") == "nf4") ||
           stored.text("nf4-experts") == "off",
       {"nf4-experts", "off"}},
      {version < 3 && is_unet && stored.text("lora-targets") == "attention",
       {"lora-targets", "all-linear"}},
      {version < 3 && is_sd && !stored.has("resolution") && !stored.has("height"),
       {"resolution", "512"}},
      {version < 4 && is_text && stored.on("allow-weights-only"), {"base-tokenizer", "true"}},
      {version < 4 && is_rl && !stored.has("rl-prompt-sampling"),
       {"rl-prompt-sampling", "uniform"}},
      {version < 5 && stored.text("early-stop", "off") != "off" &&
           !stored.has("load-best-model-at-end"),
       {"load-best-model-at-end", "false"}},
      {is_text && !stored.has("prompt-format"), {"prompt-format", "text"}},
      // Checks that came with the flag --prompt-format, or after it, must not end the training.
      {!stored.has("prompt-format") || stored.on("accept-inputs"), {"accept-inputs", "true"}},
  };
  std::vector<FlagText> out;
  for (const auto& row : table) {
    if (row.applies) {
      out.push_back(row.flag);
    }
  }
  return out;
}

std::vector<FlagText> kept_flags(std::string_view recipe_json) {
  const Json recipe = try_parse_json(recipe_json);
  if (!member(recipe, "tuning").is_string()) {  // Another trainer made it.
    return {};
  }
  // A snapshot names the adapted layers. Only in a UNet did "attention" include these.
  const bool is_unet = text_in(recipe, "targets").find("ff.net.") != std::string::npos;
  return kept_flags(flags_of_recipe(recipe), is_unet ? "StableDiffusionXLPipeline" : "");
}

void set_flag(FlagValues& flags, FlagName name, std::string text) {
  if (name == "upgraded") {
    std::vector<std::string> values = flags.list(name);
    std::erase(values, text);
    for (const std::string& value : values) {
      text += "\n" + value;
    }
  }
  flags.set(name, {std::move(text), "", "rule"});
}

void take_kept_flags(std::string_view recipe_json, FlagValues& flags) {
  const Json recipe = try_parse_json(recipe_json);
  const FlagValues stored = flags_of_recipe(recipe);
  for (const auto& [name, text] : kept_flags(recipe_json)) {
    if (!flags.given(name) || flags.text(name) == stored.text(name, "auto")) {
      set_flag(flags, name, text);
    }
  }
  if (member(recipe, "tuning").is_string() && member(recipe, "column_rules").is_null()) {
    set_flag(flags, "upgraded", kColumnNames);
  }
  keep_removed_values(stored, flags);
  for (const std::string& value : stored.list("upgraded")) {
    // These belong to the syncer's checkpoint, which the new run does not get.
    if (!value.starts_with("term=") && value.find("-dtype=") == value.npos) {
      set_flag(flags, "upgraded", value);
    }
  }
  if (stored.text("training-mode") == "rl" && !stored.has("warmup-steps") &&
      !flags.given("warmup-steps")) {
    flags.forget("warmup-steps");  // Version 2 had none by default.
  }
  if (flags.on("allow-weights-only")) {
    flags.forget("upgraded");  // An adapter is read under today's names, with a new optimizer.
    flags.forget("accept-inputs");
  }
}

std::vector<std::string> uncompared_fields(std::string_view recipe_json) {
  const Json recipe = try_parse_json(recipe_json);
  // Only values that the user had given were recorded for these.
  std::vector<std::string> out = {"batch_examples", "lora_expert_r", "resolution"};
  if (recipe_version(flags_of_recipe(recipe)) < 4) {
    out.emplace_back("exchange");  // A single island exchanged weights.
  }
  for (const FlagText& kept : kept_flags(recipe_json)) {
    out.push_back(config::find_flag(config::kLaunch, kept.name)->field());
  }
  std::erase_if(out,
                [&](const std::string& field) { return !member(recipe, field.c_str()).is_null(); });
  return out;
}

void keep_removed_values(const FlagValues& stored, FlagValues& flags) {
  const auto keep = [&](std::string_view name, std::string_view usual) {
    if (const std::string text = stored.text(FlagName::unchecked(name), usual); text != usual) {
      set_flag(flags, "upgraded", strf("{}={}", name, text));
    }
  };
  keep("pack-lookahead", "64");
  keep("fragment-pattern", "binpack");
}

std::string kept_value(const FlagValues& flags, std::string_view name, std::string otherwise) {
  const std::string key = strf("{}=", name);
  for (const std::string& value : flags.list("upgraded")) {
    if (value.starts_with(key)) {
      return value.substr(key.size());
    }
  }
  return otherwise;
}

std::uint64_t last_upgraded_term(const FlagValues& flags) { return upgraded_number(flags, "term"); }

}  // namespace yeto::migrate
