// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/shape/exchange.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/words.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/plan/head.h"
#include "yeto/fleet/shape/training.h"
#include "yeto/fleet/spec/backends.h"
#include "yeto/fleet/spec/lone_island.h"
#include "yeto/fleet/spec/run_place.h"

namespace yeto::fleet {
namespace {

// The machines that the islands of --gpu may get.
std::vector<Slot> possible_slots(const FlagValues& flags) {
  std::vector<Slot> out;
  for (const Slot& slot : parse_fleet(flags.text("gpu")).fleet.slots) {
    std::ranges::copy(choices_of(slot), std::back_inserter(out));
  }
  return out;
}

bool has_other_machines(const FlagValues& flags) {
  const std::vector<Slot> slots = possible_slots(flags);
  return std::ranges::count(slots, "local", &Slot::cloud) < std::ssize(slots) ||
         flags.text("syncer-region").starts_with("ssh:");
}

// Why this command must keep its meaning with weights, or an empty text.
std::string need_for_weights(const FlagValues& flags) {
  for (const config::FlagSpec& spec : config::flag_table()) {
    if (flags.given(spec.name) && spec.only_with.ends_with("exchange!=gradients")) {
      return strf("--{} applies only to weights", spec.name);
    }
  }
  if (flags.has("total-steps") || flags.on("lockstep") || flags.given("min-round-ms")) {
    const char* const other = flags.has("total-steps") ? "total-steps" : "min-round-ms";
    return strf("--{} would mean something else with gradients",
                flags.on("lockstep") ? "lockstep" : other);
  }
  if (const std::string name = flags.text("optimizer"); name != "adamw" && name != "muon") {
    return "gradient exchange has no --optimizer " + name;
  }
  if (flags.integer("external-learners") > 0) {
    return "a machine that joins may not support gradients";
  }
  for (const Slot& slot : flags.has("gpu") ? possible_slots(flags) : std::vector<Slot>(1)) {
    const std::string name = backend_of(flags, slot);
    if (name != "torch" && name != "fsdp" && name != "mlx" && name != "megatron") {
      return strf("the backend {} may not support gradients", name);
    }
  }
  return {};
}

std::string worth_and_price(const SizedModel& model, const PlanRequest& request, const Plan& plan) {
  return strf("{} for {:.2f} $/h",
              speed_text(model, plan.figures.together.value_or(Together{}).worth_tokens_per_s),
              total_usd_h(request, plan.figures));
}

}  // namespace

bool chooses_gradient_codec(const FlagValues& flags) {
  return !flags.given("wire-dtype") && flags.integer("external-learners") == 0;
}

bool sends_float_gradients_here(const FlagValues& flags) {
  return chooses_gradient_codec(flags) && !has_known_links(flags) && !has_other_machines(flags);
}

bool compresses_weights(const FlagValues& flags) {
  const bool is_automatic = flags.text("wire-dtype") == "auto" && !flags.on("lockstep");
  const bool has_unknown_links = flags.integer("external-learners") > 0 ||
                                 (!has_known_links(flags) && has_other_machines(flags) &&
                                  parse_fleet(flags.text("gpu")).fleet.slots.size() > 1);
  return is_automatic && has_unknown_links && !config::has_one_optimizer(flags) &&
         !config::is_rl(flags);
}

ExchangeSettings settings_with(const FlagValues& given, ExchangeMode mode,
                               const ShapeAnswer& answer, const Job& asked) {
  const FlagValues flags = with_flags(given, {{"exchange", exchange_name(mode)}});
  Workload job = static_cast<const Workload&>(asked);
  add_model(flags, answer.model, job);
  add_batch(flags, answer.data, job);
  return {job.exchange, job.copies.checkpoint_every_s, head_usd_h(flags, job, asked.syncer_cloud)};
}

bool has_known_links(const FlagValues& flags) {
  const auto rents = [](const Slot& slot) { return is_rented(slot.cloud); };
  return !flags.has("gpu") || std::ranges::any_of(possible_slots(flags), rents) ||
         describes_links(flags);
}

bool describes_links(const FlagValues& flags) {
  return flags.has("uplink") || flags.has("downlink") ||
         std::ranges::any_of(possible_slots(flags), [](const Slot& slot) {
           return slot.has("uplink") || slot.has("downlink");
         });
}

std::optional<ExchangeChoice> exchange_by_flags(const FlagValues& flags) {
  const bool is_alone = flags.has("gpu") && parse_fleet(flags.text("gpu")).fleet.slots.size() < 2;
  if (config::chosen_exchange(flags) || is_alone || config::is_rl(flags) ||
      flags.has("resume-run") || flags.has("resume-from")) {
    return ExchangeChoice{config::exchange_of(flags), ""};
  }
  if (std::string need = need_for_weights(flags); !need.empty()) {
    return ExchangeChoice{ExchangeMode::kWeights, std::move(need)};
  }
  return has_known_links(flags) ? std::nullopt : std::optional(exchange_on_own_machines(flags));
}

ExchangeChoice exchange_on_own_machines(const FlagValues& flags) {
  const std::vector<Slot> slots = possible_slots(flags);
  if (flags.text("tuning") == "full" &&
      std::ranges::count(slots, "cpu", &Slot::gpu) < std::ssize(slots)) {
    return {ExchangeMode::kWeights,
            "with gradients a CPU runs the optimizer, and it cannot update a whole model as fast "
            "as GPUs train it"};
  }
  if (has_other_machines(flags)) {
    return {ExchangeMode::kGradients,
            "the islands measure their links before training, and take weights if one is slow",
            true};
  }
  return {ExchangeMode::kGradients,
          "all islands are on this machine, so they can share every step"};
}

bool batch_follows_micro_batch(const FlagValues& flags) {
  const bool is_batch_given = flags.has("global-batch-size") || flags.has("batch-examples") ||
                              flags.has("min-global-batch-size") || flags.has("batch-tokens") ||
                              flags.text("grad-accum") != "auto";
  return !is_batch_given && !config::is_rl(flags) && !config::is_diffusion(flags);
}

void allow_exchanges(const FlagValues& flags, ShapeAnswer& answer, TrafficFreedom& freedom) {
  std::optional<ExchangeChoice> choice = exchange_by_flags(flags);
  if (config::is_rl(flags)) {
    return;
  }
  const ExchangeSettings gradients =
      settings_with(flags, ExchangeMode::kGradients, answer, answer.request.job);
  if (!choice && !is_batch_per_island(flags) && gradients.exchange.batch == 0) {
    choice = {ExchangeMode::kWeights,
              "gradients are considered only if the batch is known, from readable --data or "
              "--batch-examples"};
  }
  answer.exchange_reason = choice ? choice->reason : "";
  if (!choice || exchanges_gradients(choice->mode)) {
    freedom.gradients = gradients;
    freedom.gradients->is_required = choice.has_value();
  }
  // The machine that several islands are compared with exchanges nothing.
  if (would_train_alone(answer.request.job.islands > 1 ? without_flags(flags, {"exchange"})
                                                       : flags)) {
    freedom.none = settings_with(flags, ExchangeMode::kNone, answer, answer.request.job);
    freedom.none->is_required = config::trains_alone(flags);
  }
  freedom.float_gradients = chooses_gradient_codec(flags) && has_known_links(flags);
  if (flags.has("control-store") && !flags.has("snapshot-store") &&
      !default_store(flags, StoreKind::kSnapshots).empty()) {
    freedom.snapshot_bucket = answer.request.job.copies.checkpoint;
  }
  freedom.avoids_weights = !choice;
  answer.request = settings_with(flags, ExchangeMode::kWeights, answer, answer.request.job)
                       .applied_to(answer.request);
  if (choice && choice->needs_fast_links) {
    Priors& priors = answer.request.job.priors;
    priors.link_own_bit_s = priors.link_region_bit_s;
    priors.rtt_own_s = priors.rtt_region_s;
    answer.exchange_reason +=
        strf("; this plan assumes {:g} Gbit/s (--uplink, --downlink)", priors.link_own_bit_s / 1e9);
  }
}

std::string exchange_lines(const ShapeAnswer& answer) {
  const ExchangeMode mode = answer.request.job.exchange.mode;
  const std::optional<Together>& together = answer.plan.figures.together;
  if (config::is_rl(answer.asked) ||
      (answer.plan.islands.size() < 2 && !exchanges_gradients(mode))) {
    return "";
  }
  std::string out = strf("exchange   {}{}{}\n", exchange_name(mode),
                         answer.exchange_reason.empty() ? "" : ": ", answer.exchange_reason);
  if (const std::optional<Purchase>& other = answer.other_exchange; other && together) {
    out.pop_back();
    out += strf(": effectively {}; exchanging {} would give {}\n",
                worth_and_price(answer.model, answer.request, answer.plan),
                exchange_name(other->request.job.exchange.mode),
                worth_and_price(answer.model, other->request, other->plan));
  }
  if (!exchanges_gradients(mode)) {
    out +=
        "           this trains differently from one machine: each island has its own optimizer, "
        "batch and learning rate\n";
  }
  if (exchanges_gradients(mode) && together) {
    out += strf(
        "           a global batch of {:.0f} takes {:.1f} s and its synchronization {:.1f} s; "
        "meanwhile, "
        "{:.0f} % of the next batch is computed with the old weights\n",
        together->batch, together->interval_s, together->round_trip_s, 100 * together->stale_share);
    if (const Share& first = together->shares.front(); first.bound_by == "rounds") {
      out +=
          strf("           synchronization is slow, so islands compute only {:.0f} % of the time\n",
               100 * first.working);
    }
  }
  return out;
}

std::string small_batch_note(double batch, double batch_min) {
  return strf(
      "a global batch of {:.0f} is too small to keep this fleet busy; use fewer "
      "devices, or a batch of {:.0f} or more (--batch-examples or --global-batch-size)",
      batch, batch_min);
}

}  // namespace yeto::fleet
