// SPDX-License-Identifier: Apache-2.0
// What a launch decides about --exchange once the fleet is known: that of a lone island, and what
// the controller needs to choose by measured links.
#include <algorithm>

#include "yeto/config/conditions.h"
#include "yeto/fleet/ops/launch/launch_steps.h"
#include "yeto/fleet/plan/speed.h"
#include "yeto/fleet/shape/exchange.h"
#include "yeto/fleet/spec/lone_island.h"

namespace yeto::fleet::ops {
namespace {

// The merges of a lone island then leave its weights as they are.
void make_merges_lossless(Launch& launch) {
  FlagValues& flags = launch.record.flags;
  const bool gradients = config::exchanges_gradients(flags);
  std::string settings;
  if (!gradients && !flags.given("outer") && !flags.given("outer-lr") &&
      !flags.given("correction")) {
    set_by_rule(flags, "outer", "direct");
    settings += " --outer direct";
  }
  if (!flags.given("wire-dtype")) {
    set_by_rule(flags, "wire-dtype", "f32");
    settings += " --wire-dtype f32";
  }
  if (gradients && !flags.given("max-lag")) {  // Stale gradients would depend on timing.
    set_by_rule(flags, "max-lag", "0");
    settings += " --max-lag 0";
  }
  const std::string_view flag = given_merge_flag(flags);
  launch.notes.push_back(strf("one island: {}it exchanges {} as several would{}{}",
                              flag.empty() ? "" : strf("because of --{}, ", flag),
                              exchange_name(config::exchange_of(flags)),
                              settings.empty() ? "" : ", with", settings));
}

// Seconds that all islands together compute for one global batch.
double batch_compute_s(const Launch& launch, const ShapeAnswer& answer) {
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
                            ? launch.check.gradient_batch.value_or(0) * job.model.sample_tokens
                            : launch.check.gradient_batch_tokens.value_or(0);
  return tokens_per_s > 0 ? tokens / tokens_per_s : 0;
}

// What each link must carry at every step, and in what time.
Result<LinkCheck> gradient_traffic(const Launch& launch) {
  // A shorter wait is no reason to change the training.
  constexpr double kRoundTripAllowedS = 0.25;
  FlagValues planned = launch.record.flags;
  YETO_ASSIGN(const ShapeAnswer answer, make_plan(planned));
  const Exchange& exchange = answer.request.job.exchange;
  LinkCheck check;
  check.push_bytes = exchange.values * exchange.bytes_up;
  check.broadcast_bytes = exchange.values * exchange.bytes_down;
  // Half a batch is trained during the round trip. At this limit islands compute two thirds of the
  // time, which is about what islands that exchange weights are worth.
  check.round_trip_max_s = std::max(kRoundTripAllowedS, batch_compute_s(launch, answer));
  check.float_values = chooses_gradient_codec(launch.record.flags) ? exchange.values : 0;
  return check;
}

}  // namespace

void settle_lone_island(Launch& launch) {
  FlagValues& flags = launch.record.flags;
  if (launch.record.seats() != 1 || config::is_rl(flags)) {
    return;
  }
  if (config::trains_alone(flags) && !flags.given("exchange")) {
    flags.forget("exchange");  // The planner did not know the parent.
  }
  const bool parent_merged =
      launch.start && launch.start->mode == "resume" &&
      !trains_alone(recorded_exchange(launch.start->parent).value_or(ExchangeMode::kNone));
  if (parent_merged || !would_train_alone(flags)) {
    make_merges_lossless(launch);
  } else if (!config::trains_alone(flags)) {
    if (flags.given("exchange") && config::chosen_exchange(flags)) {
      launch.notes.push_back(
          strf("--exchange {} has no effect: a single island has nothing to synchronize",
               flags.text("exchange")));
    }
    config::set_exchange(flags, ExchangeMode::kNone);
  }
}

bool chooses_by_links(const Launch& launch) {
  const FlagValues& flags = launch.record.flags;
  const bool resumes = launch.start && launch.start->mode == "resume";
  return config::exchanges_gradients(flags) && !flags.given("exchange") && !resumes &&
         !costs_money(launch.record) && exchange_on_own_machines(flags).needs_fast_links;
}

void choose_gradient_codec(Launch& launch) {
  RunRecord& record = launch.record;
  FlagValues& flags = record.flags;
  if (!config::exchanges_gradients(flags) || record.seats() < 2 || !chooses_gradient_codec(flags)) {
    return;
  }
  if (sends_float_gradients_here(flags)) {
    set_by_rule(flags, "wire-dtype", "f32");
  } else if (!costs_money(record) && !record.link_check && !record.check_json.empty() &&
             launch.kind == Launch::Kind::kNew) {
    if (const Result<LinkCheck> check = gradient_traffic(launch)) {  // Otherwise q4 stays.
      record.link_check = *check;
      record.link_check->keeps_gradients = true;
    }
  }
}

Status add_link_check(Launch& launch, const Launch& with_weights) {
  const FlagValues& flags = launch.record.flags;
  YETO_ASSIGN(launch.record.link_check, gradient_traffic(launch));
  LinkCheck& check = *launch.record.link_check;
  check.check_json = with_weights.record.check_json;
  for (const auto& [name, setting] : flags.all()) {
    if (!with_weights.record.flags.has(FlagName::unchecked(name))) {
      check.removed_flags.push_back(name);
    }
  }
  std::string settings;
  for (const auto& [name, setting] : with_weights.record.flags.all()) {
    if (flags.text(FlagName::unchecked(name)) != setting.text) {
      check.flags.set(FlagName::unchecked(name), setting);
      settings += strf(" --{} {}", name, setting.text);
    }
  }
  const double mbit_s = 8e-6 * (check.push_bytes + check.broadcast_bytes) / check.round_trip_max_s;
  launch.notes.push_back(
      strf("with a link below about {:.1f} Mbit/s, the run takes --exchange weights{}, and its "
           "result differs from one machine's; --exchange gradients prevents that",
           mbit_s, settings));
  return Unit{};
}

}  // namespace yeto::fleet::ops
