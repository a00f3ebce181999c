// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/conditions.h"
#include "yeto/fleet/resolve/rules.h"
#include "yeto/fleet/spec/conflicts.h"
#include "yeto/fleet/spec/run_place.h"

namespace yeto::fleet {
namespace {

void resolve_flags(Draft& run) {
  if (run.is_new()) {
    run.flags() = with_joining_islands(run.given);
    run.record.name = run.given.text("cluster-prefix");
  } else {
    run.record = run.facts.stored->record;
    take_changes(run);
  }
  run.flags() = with_spelling(run.flags(), run.facts.spellings);
  run.record.programs = run.facts.programs;
  run.record.output = run.flags().text("output");
  if (!run.is_new()) {
    assign_folder(run.record, run.facts.stored->paths);
  }
}

void resolve_request(Draft& run) {
  choose_wandb_mode(run);
  if (run.is_new()) {
    choose_rl_lengths(run);
  }
  if (run.is_placed_anew()) {
    choose_stores(run);
    adapt_rl_to_gpus(run);
  }
}

Checked resolve_machines(Draft& run) {
  run.sizes_disks = run.is_new() || run.flags().text("disk-size") == "auto";
  YETO_TRY(place_islands(run));
  const Status connected =
      place_controller(run).and_then([&](Unit) { return configure_machines(run); });
  if (!connected && run.facts.only_plans) {
    run.cannot_connect =
        connected.error();  // These machines can train the job, so the plan stands.
    return Unit{};
  }
  YETO_TRY(connected);
  return Unit{};
}

// Continues a new run from Stage::kMachines.
Checked resolve_training(Draft& run, Stage until) {
  choose_length_of_run(run);
  YETO_TRY(inherit_from_parent(run));
  settle_lone_island(run);
  // A head node cannot run the learner's check, so both outcomes of the links are resolved here.
  std::optional<Draft> with_weights;
  if (chooses_exchange_by_links(run)) {
    with_weights.emplace(run).flags().forget("exchange");
    prepare_training(*with_weights);
  }
  prepare_training(run);
  run.measures_links = with_weights || chooses_codec_by_links(run);
  if (until == Stage::kLearner) {
    run.with_weights = with_weights ? std::optional(with_weights->record) : std::nullopt;
    return Unit{};
  }
  take_check(run, run.facts.check);
  const bool has_both = with_weights && run.facts.weights_check;
  if (has_both) {
    take_check(*with_weights, run.facts.weights_check);
  }
  choose_gradient_codec(run);
  add_link_check(run, has_both ? &*with_weights : nullptr);
  if (!config::is_rl(run.flags())) {  // The learner's check had nothing to find there.
    use_default_store(run.flags(), StoreKind::kCache);
  }
  return Unit{};
}

}  // namespace

Outcome<Resolved> resolve(const FlagValues& flags, const Facts& facts, Stage until) {
  Draft run{{}, flags, facts};
  const auto result = [&] { return std::move(static_cast<Resolved&>(run)); };
  resolve_flags(run);
  if (until == Stage::kFlags) {
    return result();
  }

  YETO_TRY(run.is_new() ? Checked() : reopen_fleet(run));
  const FlagValues unplanned = run.flags();
  resolve_request(run);
  if (until == Stage::kPlanner) {
    return result();
  }

  YETO_TRY(run.is_placed_anew() ? resolve_machines(run) : refuse_conflicts(run));
  YETO_TRY(run.fleet_changed ? keep_training(unplanned, run) : Checked());
  if (until == Stage::kMachines) {
    return result();
  }

  if (run.is_placed_anew()) {
    size_controller_job(run);
    YETO_TRY(size_machines(run));
  }
  YETO_TRY(run.is_new() ? resolve_training(run, until) : Checked());
  if (until == Stage::kLearner) {
    return result();
  }

  if (!run.is_new()) {
    take_check(run, facts.check);
    choose_gradient_codec(run);
  }
  allow_for_images_and_parent(run);
  keep_repaired_digests(run);
  YETO_TRY(use_kept_machines(run));
  estimate_start_up(run);
  YETO_TRY(choose_cost_limit(run));
  YETO_TRY(choose_lasting_place(run));
  if (!run.is_new()) {
    assign_folder(run.record, facts.stored->paths);  // It may have been given a control store.
  }
  return result();
}

}  // namespace yeto::fleet
