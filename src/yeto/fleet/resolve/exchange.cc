// SPDX-License-Identifier: Apache-2.0
// --exchange and its codec once the fleet is known: those of a lone island, and what the controller
// needs to choose by measured links. fleet/shape/exchange.cc compares the exchanges for a plan.
#include "yeto/fleet/shape/exchange.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/plan/speed.h"
#include "yeto/fleet/resolve/rules.h"
#include "yeto/fleet/spec/lone_island.h"

namespace yeto::fleet {
namespace {

// The merges of a lone island then leave its weights as they are.
void make_merges_lossless(Draft& run) {
  FlagValues& flags = run.flags();
  const bool gradients = config::exchanges_gradients(flags);
  std::string settings;
  if (!gradients && !flags.given("outer") && !flags.given("outer-lr") &&
      !flags.given("correction")) {
    run.set("outer", "direct");
    settings += " --outer direct";
  }
  if (!flags.given("wire-dtype")) {
    run.set("wire-dtype", "f32");
    settings += " --wire-dtype f32";
  }
  if (gradients && !flags.given("max-lag")) {  // Stale gradients would depend on timing.
    run.set("max-lag", "0");
    settings += " --max-lag 0";
  }
  const std::string_view flag = given_merge_flag(flags);
  run.notes.push_back(strf("one island: {}it exchanges {} as several would{}{}",
                           flag.empty() ? "" : strf("because of --{}, ", flag),
                           exchange_name(config::exchange_of(flags)),
                           settings.empty() ? "" : ", with", settings));
}

// Seconds that all islands together compute for one global batch.
double batch_compute_s(const LearnerCheck& check, const ShapeAnswer& answer) {
  constexpr double kCoreFlops = 30e9;  // A rough figure, because the planner rates no CPU.
  const Job& job = answer.request.job;
  double tokens_per_s = 0;
  for (const Island& island : answer.plan.islands) {
    const double cores = island.slot.nodes * island.slot.count;
    tokens_per_s += island.slot.gpu == "cpu"
                        ? cores * kCoreFlops / flops_per_token(job.model, job.train)
                        : island.pace.tokens_per_s;
  }
  const double tokens = job.model.is_diffusion()
                            ? check.gradient_batch.value_or(0) * answer.model.unit_tokens
                            : check.gradient_batch_tokens.value_or(0);
  return tokens_per_s > 0 ? tokens / tokens_per_s : 0;
}

// Seconds between two merges of a fragment.
double interval_s(const FlagValues& flags, const ShapeAnswer& answer) {
  const auto step_s = [](const Island& island) { return island.pace.step_s; };
  return flags.number("sync-interval-steps") *
         step_s(std::ranges::min(answer.plan.islands, {}, step_s));
}

}  // namespace

void settle_lone_island(Draft& run) {
  FlagValues& flags = run.flags();
  if (run.record.seats() != 1 || config::is_rl(flags)) {
    return;
  }
  if (config::trains_alone(flags) && !flags.given("exchange")) {
    flags.forget("exchange");  // The planner did not know the parent.
  }
  const lineage::Parent* const parent = run.resumed_parent();
  const bool parent_merged =
      parent != nullptr && !trains_alone(recorded_exchange(*parent).value_or(ExchangeMode::kNone));
  if (parent_merged || !would_train_alone(flags)) {
    make_merges_lossless(run);
  } else if (!config::trains_alone(flags)) {
    if (flags.given("exchange") && config::chosen_exchange(flags)) {
      run.notes.push_back(
          strf("--exchange {} has no effect: a single island has nothing to synchronize",
               flags.text("exchange")));
    }
    config::set_exchange(flags, ExchangeMode::kNone);
  }
}

bool chooses_exchange_by_links(const Draft& run) {
  const FlagValues& flags = run.flags();
  return config::exchanges_gradients(flags) && !flags.given("exchange") &&
         run.resumed_parent() == nullptr && !costs_money(run.record) &&
         exchange_on_own_machines(flags).needs_fast_links;
}

bool chooses_codec_by_links(const Draft& run) {
  const FlagValues& flags = run.flags();
  if (!config::exchanges_gradients(flags)) {
    return run.links_choose_codec;
  }
  return run.record.seats() > 1 && chooses_gradient_codec(flags) &&
         !sends_float_gradients_here(flags) && !costs_money(run.record);
}

// f32 if gradients cross no link. Otherwise q4, unless the planner or the measured links allow
// more.
void choose_gradient_codec(Draft& run) {
  const FlagValues& flags = run.flags();
  if (!config::exchanges_gradients(flags) || (!run.is_new() && !run.fleet_changed)) {
    return;
  }
  const lineage::Parent* const parent = run.resumed_parent();
  if (run.record.seats() > 1 && sends_float_gradients_here(flags)) {
    run.set("wire-dtype", "f32");
  } else if (flags.text("wire-dtype") == "auto" && !flags.given("wire-dtype") &&
             (parent == nullptr || told_by(*parent, "wire_dtype") != "\"auto\"")) {
    run.set("wire-dtype", "q4");
  }
}

// Records what each link must carry at every step, and how the run `with_weights` differs.
void add_link_check(Draft& run, const Draft* with_weights) {
  // A shorter wait is no reason to change the training.
  constexpr double kRoundTripAllowedS = 0.25;
  const std::optional<ShapeAnswer>& plan = run.facts.link_plan;
  if (!plan || !run.facts.check || (with_weights == nullptr && !chooses_codec_by_links(run))) {
    return;
  }
  const Exchange& exchange = plan->request.job.exchange;
  LinkCheck& check = run.record.link_check.emplace();
  check.push_bytes = exchange.values * exchange.bytes_up;
  check.broadcast_bytes = exchange.values * exchange.bytes_down;
  // Half a batch is trained during the round trip. At this limit islands compute two thirds of the
  // time, which is about what islands that exchange weights are worth.
  check.round_trip_max_s = std::max(kRoundTripAllowedS, batch_compute_s(*run.facts.check, *plan));
  if (run.links_choose_codec) {  // Weights have a whole interval.
    check.round_trip_max_s = std::max(kRoundTripAllowedS, interval_s(run.flags(), *plan));
  }
  check.float_values = chooses_gradient_codec(run.flags()) ? exchange.values : 0;
  check.keeps_gradients = with_weights == nullptr;
  if (check.keeps_gradients) {
    return;
  }
  check.check_json = with_weights->record.check_json;
  for (const auto& [name, setting] : run.flags().all()) {
    if (!with_weights->flags().has(FlagName::unchecked(name))) {
      check.removed_flags.push_back(name);
    }
  }
  std::string settings;
  for (const auto& [name, setting] : with_weights->flags().all()) {
    if (run.flags().text(FlagName::unchecked(name)) != setting.text) {
      check.flags.set(FlagName::unchecked(name), setting);
      settings += setting.origin == "rule" ? strf(" --{} {}", name, setting.text) : "";
    }
  }
  const double mbit_s = 8e-6 * (check.push_bytes + check.broadcast_bytes) / check.round_trip_max_s;
  run.notes.push_back(
      strf("with a link below about {:.1f} Mbit/s, the run takes --exchange weights{}, and its "
           "result differs from one machine's; --exchange gradients prevents that",
           mbit_s, settings));
}

}  // namespace yeto::fleet
