// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/shape/layouts.h"

#include <algorithm>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/fleet/plan/rl_planner.h"
#include "yeto/fleet/plan/sft_layout.h"
#include "yeto/fleet/spec/backends.h"

namespace yeto::fleet {
namespace {

// One island for each kind of machine that the slots may get, on the largest of its hosts.
std::vector<Island> possible_islands(Job job, std::span<const Slot> slots) {
  job.rl->role = RlRole::kUndecided;
  std::vector<Island> out;
  for (const Slot& slot : slots) {
    for (const Slot& choice : choices_of(slot)) {
      const std::vector<Island> ways = ways_to_rent(job, choice, SIZE_MAX);
      out.push_back(ways.empty() ? make_island(job, choice, nullptr)
                                 : *std::ranges::max_element(ways, {}, &Island::host_gb));
    }
  }
  return out;
}

// If nothing fits, the layout that comes closest, so that the refusal names the real limit: one
// that fits except for the hosts, or else one in which the engines fit.
Layout closest_layout(const Job& job, std::vector<Island> trainers, std::vector<Island> rollouts) {
  for (int attempt = 0; attempt < 2; ++attempt) {
    const Layout layout = automatic_layout(job, trainers, rollouts);
    bool fits = true;
    for (Island& island : trainers) {
      size_for_rl(job, job.rl->role, layout, island);
      fits = fits && (island.fitted.fits || !island.memory_gb);
      island.host_gb.reset();
    }
    if (fits) {
      return layout;
    }
  }
  return automatic_layout(job, trainers, rollouts.empty() ? trainers : rollouts);
}

// Whether Miles could train on this island too, with any split of the model.
bool fits_with_miles(Job job, const Layout& layout, Island trainer) {
  RlWork& rl = *job.rl;
  rl.role = trainer.rl.role;
  rl.layout = layout;
  rl.free_backend = rl.layout.native = rl.layout.fsdp = false;
  size_for_rl(job, rl.role, automatic_layout(job, {&trainer, 1}, {}), trainer);
  return trainer.rl.backend == "miles" && trainer.fitted.fits && trainer.fits_host();
}

// How the island compares with torch on the same machines.
std::string against_torch(const Job& job, const Island& island) {
  Slot slot = island.slot;
  slot.options["backend"].value = "torch";
  for (const LayoutOption& size : kLayoutOptions) {
    slot.options.erase(size.option);
  }
  const Island torch = make_island(job, slot, island.offer);
  const char* const name = torch.fitted.train.sharded ? "FSDP" : "the torch backend";
  if (!island.fitted.fits) {
    return "";
  }
  if (!torch.fitted.fits) {
    return strf("; with {} the model does not fit", name);
  }
  return torch.pace.tokens_per_s > 0
             ? strf("; about {:.1f} times the speed of {}",
                    island.pace.tokens_per_s / torch.pace.tokens_per_s, name)
             : "";
}

}  // namespace

BackendWish backend_wish(const FlagValues& flags) {
  BackendWish out;
  out.name = flags.text("island-backend", "torch");
  for (std::size_t i = 0; i < out.sizes.size(); ++i) {
    const FlagName flag = kLayoutOptions[i].flag;
    out.sizes[i] = flags.given(flag) ? static_cast<int>(flags.integer(flag)) : 0;
  }
  // The rules cannot tell what a pattern matches, nor what a model's own code does.
  out.may_switch = !flags.given("island-backend") && flags.text("shard") == "auto" &&
                   !flags.on("trust-remote-code") &&
                   flags.text("lora-targets").find("lm_head") == std::string::npos;
  return out;
}

bool add_layout_options(const Job& job, std::vector<Slot>& slots) {
  const std::vector<Slot> before = slots;
  const auto add = [&](Slot& choice) {
    choice.options = make_island(job, choice, nullptr).slot.options;
  };
  for (Slot& slot : slots) {
    add(slot);
    std::ranges::for_each(slot.others, add);
  }
  return slots != before;
}

std::optional<Island> proposal_for(const Job& job, const Island& island) {
  Job unbound = job;
  unbound.backend.as_written = false;
  Island out = make_island(unbound, island.slot, island.offer);
  const bool is_better =
      !island.fitted.fits || out.pace.tokens_per_s > kMegatronGainMin * island.pace.tokens_per_s;
  if (out.slot != island.slot && out.fitted.fits && is_better) {
    return out;
  }
  return std::nullopt;
}

FlagTexts settle_rl_layout(const FlagValues& flags, ShapeAnswer& answer) {
  Job& job = answer.request.job;
  Layout& layout = job.rl->layout;
  if (!flags.has("gpu")) {
    layout.native = !job.rules.check({.gpu = ""}).reason.empty();
    return {};
  }
  const Layout asked = layout;
  const std::span<const Slot> slots(answer.chosen.slots.begin(),
                                    answer.chosen.slots.end() - (job.rl->island_teacher ? 1 : 0));
  const std::size_t count = parse_fleet(flags.text("gpu")).fleet.slots.size();
  std::vector<Island> trainers = possible_islands(job, slots.first(count));
  std::vector<Island> rollouts = possible_islands(job, slots.subspan(count));
  bool any_needs_native = false;
  bool all_take_native = true;
  for (const Island& trainer : trainers) {
    const config::TrainerChoice& choice = job.rules.check(trainer.slot);
    if (choice.refusal) {
      return {};
    }
    any_needs_native |= !choice.reason.empty();
    all_take_native &= !job.rules.check(trainer.slot, {{"rl-backend", "native"}}).refusal;
  }
  layout.native = any_needs_native && all_take_native;
  layout = closest_layout(job, std::move(trainers), std::move(rollouts));
  return layout_flags(asked, layout);
}

std::string rl_backend_reason(const Job& job, const Plan& plan) {
  if (!plan.figures.rl || !plan.figures.rl->layout.native) {
    return "";
  }
  for (const Island& island : plan.islands) {
    if (std::string reason = job.rules.check(island.slot, {}, island.rl.trains()).reason;
        !reason.empty()) {
      return reason;
    }
  }
  const bool all_fit = std::ranges::all_of(plan.islands, [&](const Island& island) {
    return !island.rl.trains() || fits_with_miles(job, plan.figures.rl->layout, island);
  });
  return all_fit ? "Miles calls the experts one by one, and would train more slowly"
                 : "with Miles, the job does not fit in memory";
}

std::vector<std::string> rl_choice_notes(const ShapeAnswer& answer) {
  std::vector<std::string> out;
  if (const std::string why = rl_backend_reason(answer.request.job, answer.plan); !why.empty()) {
    out.push_back("--rl-backend auto -> native: " + why);
  }
  for (const auto& [flag, value] : answer.layout_picks) {
    if (flag != "rl-backend") {
      out.push_back(strf("--{} {} was chosen so that the {} enough memory", flag, value,
                         flag.starts_with("rollout") ? "engines have" : "trainer has"));
    }
  }
  return out;
}

std::string layout_lines(const ShapeAnswer& answer) {
  if (answer.plan.figures.rl) {
    const Island& first = answer.plan.islands.front();
    return strf("backend    {}{}\n", first.rl.backend,
                uses_megatron(first.rl.kind) ? " with Megatron-Core"
                : first.fitted.train.sharded ? " with FSDP"
                                             : "");
  }
  std::string out;
  std::string before;
  for (std::size_t seat = 0; seat < answer.plan.islands.size(); ++seat) {
    const Island& island = answer.plan.islands[seat];
    if (!island.layout) {
      continue;
    }
    const Layout& layout = *island.layout;
    const std::string text =
        strf("Megatron-Core with tensor parallel {}, pipeline parallel {}, expert parallel {}{}",
             layout.tensor_parallel, layout.pipeline_parallel, layout.expert_parallel,
             against_torch(answer.request.job, island));
    out += strf("{:<11}island {}: {}\n", out.empty() ? "layout" : "", seat,
                text == before ? "the same" : text);
    before = text;
  }
  return out;
}

}  // namespace yeto::fleet
