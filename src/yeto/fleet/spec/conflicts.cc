// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/conflicts.h"

#include <algorithm>
#include <iterator>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/config/shared_rules.h"

namespace yeto::fleet {
namespace {

using config::Rented;

template <class Holds>
bool any_choice(const FleetSpec& fleet, Holds holds) {
  return std::ranges::any_of(fleet.slots, [&](const Slot& slot) {
    return holds(slot) || std::ranges::any_of(slot.others, holds);
  });
}

// Of the islands that --gpu names.
bool has_single_process(const FlagValues& values) {
  return values.integer("ranks", 1) == 1 &&
         any_choice(parse_fleet(values.text("gpu")).fleet, [](const Slot& slot) {
           return slot.nodes == 1 && (slot.gpu == "cpu" || (!slot.gpu.empty() && slot.count == 1));
         });
}

// Flags that the machines of the run would pass over, or fail at when they are paid for.
std::vector<FlagError> unfit_for_fleet(const FlagValues& values) {
  const FleetParse parse = parse_fleet(values.text("gpu"));
  // A fleet that is looked for is rented; of one that is refused nothing more is said.
  const bool island = !parse.errors.empty() ||
                      any_choice(parse.fleet, [](const Slot& slot) { return slot.is_rented(); });
  const std::string place = values.text("syncer-region", "auto");
  const bool head = values.text("controller") != "local" &&
                    (place == "auto" ? island : place != "local" && !place.starts_with("ssh:"));
  std::vector<FlagError> out;
  for (const config::FlagSpec& spec : config::flag_table()) {
    const bool met = spec.needs == Rented::kNothing || (island && spec.needs != Rented::kHead) ||
                     (head && spec.needs != Rented::kIsland);
    if (!met && values.given(spec.name)) {
      FlagError& error = out.emplace_back();
      error.code = ErrorCode::kConflict;
      error.flag = strf("--{}{}", values.text(spec.name) == "false" ? "no-" : "", spec.name);
      error.what = error.flag + " is about rented machines";
      error.why = spec.needs == Rented::kHead
                      ? "by --gpu, --controller and --syncer-region no head is rented"
                      : "--gpu rents none";
      error.hints = {"leave it out"};
    }
  }
  const bool on_cpu = parse.errors.empty() && values.text("device") != "cuda" &&
                      any_choice(parse.fleet, [](const Slot& slot) { return slot.gpu == "cpu"; });
  for (const auto& [flag, value] :
       {std::pair("kernel-backend", "liger"), {"attention-backend", "flash-attn-2"}}) {
    if (on_cpu && values.text(flag) == value) {
      out.push_back(
          config::error_at(ErrorCode::kConflict, values, flag,
                           strf("--{} {} and a cpu in --gpu exclude each other", flag, value)));
      out.back().why = "these kernels need CUDA";
      out.back().hints = {strf("leave --{} out", flag)};
    }
  }
  return out;
}

}  // namespace

std::vector<FlagError> launch_conflicts(const FlagValues& values, std::size_t islands) {
  std::vector<FlagError> out = unfit_for_fleet(values);
  const auto refuse = [&](std::string_view flag, std::string what, std::string why,
                          std::string hint) {
    FlagError error = config::error_at(ErrorCode::kConflict, values, flag, std::move(what));
    error.why = std::move(why);
    error.hints.push_back(std::move(hint));
    out.push_back(std::move(error));
  };
  for (const char* flag : {"quorum", "start-quorum", "min-islands"}) {
    if (islands > 0 && values.integer(flag) > static_cast<std::int64_t>(islands)) {
      refuse(flag, strf("--{} {} is above the number of islands", flag, values.text(flag)),
             strf("--gpu names {} island{}", islands, islands == 1 ? "" : "s"),
             strf("give 1 to {}, or leave it out", islands));
      out.back().code = ErrorCode::kRange;
    }
  }
  if (values.given("recover-timeout") && values.number("recover-timeout") > 0 &&
      values.given("island-relaunch") && !values.on("island-relaunch")) {
    refuse("recover-timeout", "--recover-timeout and --no-island-relaunch exclude each other",
           "one asks for restarts, the other forbids them", "leave one of them out");
  }
  if (values.text("shard") == "fsdp" && has_single_process(values)) {
    refuse("shard", "--shard fsdp needs --ranks",
           "it shares the model out to the processes of an island, and there is only one",
           "add --ranks 2 or more, or leave --shard out");
  }
  std::string held_out = values.has("val-data") ? "val-data" : "";
  for (const char* flag : {"val-rows", "val-fraction"}) {
    if (values.number(flag) > 0 && !held_out.empty()) {
      refuse(flag, strf("--{} and --{} exclude each other", held_out, flag),
             "held-out rows come from one place",
             "leave one of them out; --eval-rows limits how many held-out rows are used");
    } else if (values.number(flag) > 0) {
      held_out = flag;
    }
  }
  if (values.has("resume-from") && values.has("branch-from")) {
    refuse("branch-from", "--resume-from and --branch-from exclude each other",
           "one goes on with a training, the other begins a new one", "leave one of them out");
  }
  for (const char* flag : {"allow-weights-only", "adapter-sha256", "adapter-signer"}) {
    const bool branch = values.has("branch-from") && flag != std::string_view("allow-weights-only");
    if (values.given(flag) && !values.has("resume-from") && !branch) {
      refuse(flag, strf("--{} belongs to --resume-from", flag), "there is nothing to begin from",
             "add --resume-from PARENT, or leave it out");
    }
  }
  std::ranges::move(config::merge_conflicts(values), std::back_inserter(out));
  return out;
}

}  // namespace yeto::fleet
