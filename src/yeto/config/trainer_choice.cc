// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/trainer_choice.h"

#include <algorithm>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/config/conditions.h"
#include "yeto/config/nearest.h"

namespace yeto::config {
namespace {

bool is_on(const Facts& facts, const char* device) {
  const auto found = facts.find("@device");
  return found != facts.end() && found->second == device;
}

TrainerChoice checked_trainer(TrainerChoice trainer, const FlagValues& flags, const Facts& facts) {
  const std::string& framework = trainer.framework;
  const std::string& backend = trainer.backend;
  // A backend of the user's own declares its limits in Python.
  const bool built_in = backend == "torch" || backend == "mlx" || backend == "megatron";
  const bool ours = framework.empty() || framework == "native";
  const std::string groups = ours ? strf("{} {}", framework, built_in ? backend : "")
                                  : strf("{0} {0}-{1}", framework, backend);
  const std::string name = framework.empty()               ? strf("the {} backend", backend)
                           : ours && backend != "megatron" ? "the native backend"
                                                           : strf("{} with {}", framework, backend);
  if (const auto errors = broken_rules(groups, flags, facts, name); !errors.empty()) {
    trainer.refusal = errors.front();
  }
  return trainer;
}

// Without --island-backend, a framework uses FSDP unless only Megatron has the layout or the LoRA.
// That does not depend on the model, so --rl-backend is all that a run must store.
TrainerChoice framework_trainer(const std::string& name, const FlagValues& flags,
                                const Facts& facts) {
  const std::string asked = value_or_default(flags, "island-backend");
  const bool needs_megatron = !broken_rules("unsplit", flags).empty() ||
                              (name == "miles" && !broken_rules("miles-fsdp", flags).empty());
  const bool megatron = asked == "megatron" || (asked == "torch" && needs_megatron);
  return checked_trainer({name, megatron ? "megatron" : "fsdp"}, flags, facts);
}

bool is_accepted(const FlagValues& flags, const Facts& facts) {
  return !choose_trainer(flags, facts).refusal &&
         broken_rules("flags device", flags, facts).empty();
}

// The given flags without which the trainer would run; none if it would not.
std::string flags_to_remove(FlagValues flags, const Facts& facts) {
  std::string out;
  while (const std::optional<FlagError> refusal = choose_trainer(flags, facts).refusal) {
    const std::string name = refusal->flag.empty() ? "" : refusal->flag.substr(2);
    if (!flags.given(FlagName::unchecked(name)) || name == "training-mode" ||
        name == "model-kind") {
      return "";
    }
    out += (out.empty() ? "" : " and ") + dashed(flags.typed_name(FlagName::unchecked(name)));
    flags.forget(FlagName::unchecked(name));
  }
  return out;
}

std::vector<std::string> accepted_changes(const FlagValues& flags, const Facts& facts) {
  std::vector<std::string> out;
  const auto consider = [&](FlagName flag, const char* value) {
    FlagValues changed = flags;
    changed.set(flag, {value, value, "argv"});
    if (is_accepted(changed, facts)) {
      out.push_back(strf("--{} {}", flag, value));
    }
  };
  consider("island-backend", "torch");
  if (out.empty()) {
    consider("island-backend", "megatron");
  }
  if (is_rl(flags)) {
    consider("rl-backend", "native");
    if (is_on(facts, "cuda")) {
      consider("rl-backend", "miles");
      consider("rl-backend", "verl");
    }
    consider("tuning", "full");
  }
  return out;
}

}  // namespace

TrainerChoice choose_trainer(const FlagValues& flags, const Facts& facts) {
  const std::string backend = value_or_default(flags, "island-backend");
  if (!is_rl(flags) || backend == "mlx") {
    return checked_trainer({"", backend}, flags, facts);
  }
  const std::string asked = value_or_default(flags, "rl-backend");
  if (asked == "native" || (asked == "auto" && is_on(facts, "cpu"))) {
    return checked_trainer({"native", backend}, flags, facts);
  }
  TrainerChoice first = framework_trainer(asked == "auto" ? "miles" : asked, flags, facts);
  if (!first.refusal || asked != "auto") {
    return first;
  }
  TrainerChoice native = checked_trainer({"native", backend, first.refusal->what}, flags, facts);
  if (!native.refusal) {
    return native;
  }
  if (native.refusal->what != first.refusal->what) {
    first.refusal->what += "; " + native.refusal->what;
  }
  if (first.refusal->flag.empty()) {
    first.refusal->flag = native.refusal->flag;
  }
  return first;
}

std::optional<FlagError> explain_refusal(const FlagValues& flags, const Facts& facts) {
  std::optional<FlagError> out = choose_trainer(flags, facts).refusal;
  if (!out || !out->hints.empty()) {
    return out;
  }
  const std::string removed = flags_to_remove(flags, facts);
  std::string hint = removed.empty() ? "" : "remove " + removed;
  if (const std::vector<std::string> changes = accepted_changes(flags, facts); !changes.empty()) {
    hint += (hint.empty() ? "use " : ", or use ") + or_list(changes);
  }
  out->hints = {!hint.empty()         ? hint
                : is_on(facts, "mlx") ? "train on CPUs or NVIDIA GPUs"
                                      : "leave the backend and the parallel sizes to Yeto"};
  return out;
}

}  // namespace yeto::config
