// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/island_rules.h"

#include "yeto/base/format.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/catalogue/catalogue.h"
#include "yeto/fleet/spec/backends.h"

namespace yeto::fleet {
namespace {

constexpr LayoutOption kTrainerOptions[] = {kLayoutOptions[0],
                                            kLayoutOptions[1],
                                            kLayoutOptions[2],
                                            {"backend", "island-backend"},
                                            {"micro-batch", "micro-batch-size"}};

FlagValues own_flags(FlagValues flags, const Slot& slot) {
  apply_backend(flags, slot);
  for (const auto& [option, flag] : kTrainerOptions) {
    if (slot.has(option)) {
      flags.set(flag, {slot.option(option), "", "argv"});
    }
  }
  return flags;
}

// Empty unless the slot names an NVIDIA GPU.
std::string compute_capability_of(const Slot& slot) {
  const Card* const gpu = catalogue().card(slot.gpu);
  return gpu == nullptr ? "" : gpu->compute_capability;
}

config::Facts own_facts(config::Facts facts, const FlagValues& flags, const Slot& slot) {
  const DeviceKind& device = slot_device(slot);
  const std::string asked = flags.text("device", "auto");
  facts["@device"] = device.accelerator || asked == "auto" ? std::string(device.name) : asked;
  facts["@capability"] = compute_capability_of(slot);
  if (!slot.gpu.empty()) {
    facts["@ranks"] = std::to_string(slot.nodes * trainer_ranks(flags, slot, device));
  }
  return facts;
}

// The rules that hold whichever trainer is chosen.
std::optional<FlagError> broken_island_rule(const FlagValues& flags, const config::Facts& facts,
                                            bool trains) {
  const char* const usual = config::is_rl(flags) ? "device context" : "device";
  const bool generates = config::is_rl(flags) && !flags.has("rl-rollout-fleet");
  const std::vector<FlagError> errors = config::broken_rules(
      trains ? generates ? "device context elastic engine" : usual : "engine", flags, facts);
  return errors.empty() ? std::nullopt : std::optional(errors.front());
}

void name_option(const LayoutOption& option, std::string& text) {
  const std::string flag = config::dashed(option.flag);
  for (std::size_t at = text.find(flag); at != text.npos; at = text.find(flag)) {
    const std::string_view rest = std::string_view(text).substr(at + flag.size());
    const bool has_value = rest.starts_with(' ') && !rest.starts_with(" and ");
    text.replace(at, flag.size() + (has_value ? 1 : 0), strf("{}=", option.option));
  }
}

}  // namespace

std::vector<FlagError> device_conflicts(const FlagValues& flags, const Slot& slot) {
  return config::broken_rules("device", own_flags(flags, slot), own_facts({}, flags, slot));
}

bool overflows_fp16(const FlagValues& flags, const config::Facts& model) {
  return !config::broken_rules("fp16", flags, model).empty();
}

IslandRules::IslandRules(FlagValues flags, config::Facts model)
    : state_(std::make_shared<State>(State{std::move(flags), std::move(model)})) {}

IslandRules IslandRules::with(const FlagTexts& changes) const {
  return IslandRules(with_flags(state_->flags, changes), state_->model);
}

const config::TrainerChoice& IslandRules::check(const Slot& slot, const FlagTexts& changes,
                                                bool trains) const {
  std::string key =
      strf("{} {} {} {} {} {}", trains, slot.gpu.empty() ? "" : slot_device(slot).name, slot.nodes,
           slot.count, slot.option("ranks"), slot.option("threads"));
  key += " " + compute_capability_of(slot);
  for (const LayoutOption& one : kTrainerOptions) {
    key += " " + slot.option(one.option);
  }
  for (const auto& [flag, value] : changes) {
    key += strf(" {}={}", flag, value);
  }
  const auto [answer, is_new] = state_->answers.try_emplace(key);
  config::TrainerChoice& out = answer->second;
  if (is_new) {
    const FlagValues flags = own_flags(with_flags(state_->flags, changes), slot);
    const config::Facts facts = own_facts(state_->model, flags, slot);
    out = trains ? config::choose_trainer(flags, facts) : config::TrainerChoice{};
    out.refusal = out.refusal ? out.refusal : broken_island_rule(flags, facts, trains);
  }
  return out;
}

std::optional<FlagError> IslandRules::refusal(const Slot& slot, bool trains) const {
  const FlagValues flags = own_flags(state_->flags, slot);
  const config::Facts facts = own_facts(state_->model, flags, slot);
  std::optional<FlagError> out = trains ? config::explain_refusal(flags, facts) : std::nullopt;
  out = out ? out : broken_island_rule(flags, facts, trains);
  if (!out) {
    return out;
  }
  for (const LayoutOption& option : kTrainerOptions) {
    if (slot.has(option.option)) {
      name_option(option, out->what);
      name_option(option, out->hints.front());
    }
  }
  return config::flag_error_of(
      {out->code, out->what, slot.gpu.empty() ? "" : slot.text(), out->hints.front()});
}

}  // namespace yeto::fleet
