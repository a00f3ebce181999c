// SPDX-License-Identifier: Apache-2.0
// Flags of a plan that do not go together.
#include <algorithm>
#include <filesystem>

#include "yeto/base/format.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/spec/backends.h"

namespace yeto::fleet {
namespace {

constexpr FlagName kTargets[] = {"gpu", "budget", "flops", "tokens"};

FlagError conflict(std::string what, std::string why, std::string hint) {
  return plan_error(ErrorCode::kConflict, std::move(what), std::move(why), std::move(hint));
}

std::vector<FlagError> conflicts(const FlagValues& flags) {
  std::vector<FlagError> out;
  if (std::none_of(std::begin(kTargets), std::end(kTargets),
                   [&](FlagName flag) { return flags.has(flag); })) {
    out.push_back(
        conflict("no machines were specified",
                 "--gpu lists the machines; --budget, --flops or --tokens lets Yeto choose them",
                 "add --gpu local:1xcpu (free, this machine)"));
    out.back().hints.emplace_back(
        "to rent machines, add for example --gpu aws:8xh100 or --budget 50");
  }
  for (const FlagName flag : kSearchFlags) {
    if (flags.given("gpu") && flags.given(flag)) {
      out.push_back(conflict(strf("--gpu and --{} exclude each other", flag),
                             "--gpu lists the machines, so there is no search to guide",
                             "remove one of them; --gpu takes the cloud, GPU type and region"));
    }
  }
  const std::string objective = flags.text("objective");
  const bool spends_budget = objective == "worth" || objective == "tflops";
  const FlagName needed = spends_budget ? FlagName("budget") : FlagName("tokens");
  if (config::is_rl(flags) && objective != "auto" && objective != "worth") {
    out.push_back(conflict(strf("--objective {} does not apply to RL", objective),
                           "RL fleets are compared by their rounds per hour",
                           "remove it, or use --objective worth for the fastest fleet"));
  } else if (!flags.has("gpu") && !flags.has(needed) &&
             (spends_budget || objective == "time" ||
              (objective == "cost" && !flags.has("flops")))) {
    out.push_back(conflict(strf("--objective {} needs --{}", objective, needed),
                           "the objective has no optimum without it",
                           "add it, or remove --objective"));
  }
  for (const FlagName flag : FlagNames{"skip-capacity-check", "offline"}) {
    if (flags.on(flag) && flags.on("strict-capacity-check")) {
      out.push_back(conflict(strf("--{} and --strict-capacity-check exclude each other", flag),
                             "a strict check needs availability scores from the clouds",
                             "remove one of them"));
    }
  }
  if (flags.has("flops") && flags.has("tokens")) {
    out.push_back(conflict("--flops and --tokens exclude each other",
                           "each sets a different target for the search",
                           "remove one of them; --max-hours limits the time"));
  }
  if (flags.on("spot") && flags.on("on-demand")) {
    out.push_back(conflict("--spot and --on-demand exclude each other",
                           "each allows only one kind of instance",
                           "remove both to consider both kinds"));
  }
  return out;
}

// Otherwise a search could find a fleet in which no island uses the size.
void check_parallel_sizes(const FlagValues& flags, std::vector<FlagError>& errors) {
  if (flags.has("gpu") || config::is_rl(flags) || flags.text("island-backend") == "megatron") {
    return;
  }
  for (const LayoutOption& size : kLayoutOptions) {
    if (flags.integer(size.flag, 1) > 1) {
      errors.push_back(conflict(strf("--{} needs --island-backend megatron", size.flag),
                                "only Megatron-Core splits a model this way",
                                "add it, or remove the size and let the planner choose"));
    }
  }
}

// Cards without bf16, where the flags ask for it.
void check_dtype(const FlagValues& flags, const Slot& slot, std::vector<FlagError>& errors) {
  const Card* const card = catalogue().card(slot.gpu);
  if (flags.text("dtype") != "bf16" || card == nullptr || card->bf16) {
    return;
  }
  std::string others;
  for (const Card& other : catalogue().cards) {
    if (other.bf16 && other.device == card->device && !other.rented_as.of(slot.cloud).empty()) {
      others += " " + other.name;
    }
  }
  errors.push_back({ErrorCode::kConflict,
                    strf("--gpu: {} does not support bf16", card->name),
                    "--gpu",
                    flags.text("gpu"),
                    slot.at_gpu.offset,
                    slot.at_gpu.length,
                    "--dtype bf16 requires it",
                    {others.empty() ? "use --dtype fp16" : "GPUs that support it:" + others}});
}

}  // namespace

FlagError plan_error(ErrorCode code, std::string what, std::string why, std::string hint) {
  return flag_error(code, "", std::move(what), std::move(why), {std::move(hint)});
}

std::vector<FlagError> plan_conflicts(const FlagValues& flags) {
  std::vector<FlagError> out = conflicts(flags);
  if (std::error_code problem;
      flags.has("model-revision") && std::filesystem::is_directory(flags.text("model"), problem)) {
    out.push_back(conflict("--model-revision and a folder as --model exclude each other",
                           "only a model on the Hugging Face Hub has revisions",
                           "remove --model-revision"));
  }
  for (const Slot& slot : parse_fleet(flags.text("gpu")).fleet.slots) {
    for (const Slot& choice : choices_of(slot)) {
      check_dtype(flags, choice, out);
    }
  }
  check_parallel_sizes(flags, out);
  plan_request(flags, out);
  return out;
}

}  // namespace yeto::fleet
