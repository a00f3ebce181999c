// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/launch/gather.h"
#include "yeto/artifact/draft.h"
#include "yeto/config/agents.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/control/control_store.h"
#include "yeto/fleet/control/follower.h"
#include "yeto/fleet/control/inputs.h"
#include "yeto/fleet/ops/checks/access.h"
#include "yeto/fleet/ops/checks/doctor.h"
#include "yeto/fleet/ops/checks/early_checks.h"
#include "yeto/fleet/ops/checks/input_checks.h"
#include "yeto/fleet/ops/checks/learner_check.h"
#include "yeto/fleet/ops/checks/sandbox_check.h"
#include "yeto/fleet/ops/follow/follow.h"
#include "yeto/fleet/ops/launch/job_size.h"
#include "yeto/fleet/ops/launch/length_limit.h"
#include "yeto/fleet/ops/offline.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/run/ulid.h"
#include "yeto/fleet/shape/exchange.h"
#include "yeto/fleet/spec/run_place.h"

namespace yeto::fleet::ops {

std::optional<ModelTraits> model_traits(const FlagValues& flags) {
  if (!config::is_rl(flags)) {
    return std::nullopt;
  }
  const Result<SizedModel> model = size_model(flags);
  return ModelTraits{model ? model->facts : local_model_facts(flags), is_thinking_model(flags)};
}

Status gather_sizes(const Resolved& placed, Facts& facts) {
  const RunRecord& record = placed.record;
  if (costs_money(record) || record.has_controller_job()) {
    if (const Result<SizedModel> model =
            placed.estimate ? placed.estimate->model : size_model(record.flags)) {
      facts.workload = workload_of(record.flags, *model);
    }
  }
  if (record.has_nodes()) {
    YETO_ASSIGN(const auto files, input_files(record.flags));
    for (const std::filesystem::path& file : files) {
      facts.input_bytes += static_cast<double>(size_of(file));
    }
  }
  return Unit{};
}

Checked Gatherer::resolve(Stage until) {
  YETO_ASSIGN(Resolved run, fleet::resolve(given_, facts, until));
  decisions_ = std::exchange(run.notes, std::move(launch.notes));
  static_cast<Resolved&>(launch) = std::move(run);
  return Unit{};
}

Checked Gatherer::gather_request() {
  const FlagValues& flags = launch.record.flags;
  YETO_ASSIGN(const FlagTexts fleets, spell_out_hosts(flags));
  std::ranges::copy(fleets, std::back_inserter(facts.spellings));
  facts.model = model_traits(flags);
  if (const std::string place = default_control_store(flags);
      !place.empty() && gets_default_stores(flags) && !flags.has("control-store") &&
      !contacts_nothing(flags) && !is_kept_offline()) {
    facts.control_store =
        check_store(place, ConditionalWrites::kEnforced).map([](const std::string&) {
          return Unit{};
        });
  }
  return resolve(Stage::kPlanner);
}

Checked Gatherer::plan_machines() {
  facts.wandb_mode = variable("WANDB_MODE");
  YETO_TRY(resolve(Stage::kFlags));
  const FlagValues& flags = launch.record.flags;
  if (facts.stored && !launch.fleet_changed) {
    YETO_TRY(resolve(Stage::kLearner));
    if (!costs_money(launch.record)) {
      return Unit{};
    }
    // The run keeps its offers, but its default --max-cost needs an estimate.
    facts.fleet = choose_fleet(
        with_flags(flags, {{"resume-run", launch.record.name}, {"skip-capacity-check", "true"}}),
        {.samples = estimate_samples(flags).samples});
    return check_providers(launch, context_);
  }
  YETO_TRY(gather_request());
  const auto has_gpus = [](const Slot& slot) { return slot.gpu != "cpu"; };
  const bool measures = has_known_links(flags) || config::is_multi_turn(flags) ||
                        (config::is_diffusion(flags) &&
                         std::ranges::any_of(parse_fleet(flags.text("gpu")).fleet.slots, has_gpus));
  facts.fleet = choose_fleet(flags, measures ? measure_data(flags, context_) : DataSize{});
  YETO_TRY(resolve(Stage::kMachines));
  YETO_TRY(gather_sizes(launch, facts));
  if (contacts_nothing(flags)) {
    return resolve(Stage::kLearner);
  }
  if (flags.has("control-store")) {
    if (const Result<RunPaths> earlier = context_.registry.find(launch.record.name)) {
      retry_storing_end(*earlier);
    }
    YETO_TRY(check_name(flags.text("control-store"), launch.record.name));
  }
  facts.unusable_clouds = find_unusable_substitutes(launch, context_);
  YETO_TRY(resolve(Stage::kLearner));
  return check_providers(launch, context_);
}

// What an offline dry run cannot read becomes a note.
Checked Gatherer::run_check_if_reachable() {
  const FlagValues& flags = launch.record.flags;
  const Status here = contacts_nothing(flags) ? check_inputs_are_here(flags) : Status();
  const Outcome<LearnerCheck> check =
      here ? run_learner_check(launch.record, {}, context_) : fail(Failure(here.error()));
  if (check) {
    facts.check = *check;
    return Unit{};
  }
  // The Hub's cache may have only a part of the model, such as the config.json of an earlier plan.
  const FlagError& error = check.error().errors.front();
  const bool is_out_of_reach =
      error.code == ErrorCode::kUnreachable ||
      (error.code == ErrorCode::kModel && !flags.text("model").starts_with('/'));
  if (!contacts_nothing(flags) || !is_out_of_reach) {
    return fail(check.error());
  }
  launch.notes.push_back("model and data were not checked: " + error.what);
  return Unit{};
}

// Without these facts the run keeps gradients in q4, whatever its links are.
void Gatherer::gather_for_link_check() {
  const FlagValues& flags = launch.record.flags;
  const DataSize data = data_size_of(*facts.check, flags);
  const Result<ShapeAnswer> plan =
      make_plan(flags, {.seq_len = data.seq_len, .samples = data.samples});
  if (plan) {
    facts.link_plan = *plan;
  }
  if (!launch.with_weights) {
    return;
  }
  Context quiet = context_;
  quiet.say = [](const std::string&) {};
  const Outcome<LearnerCheck> check =
      plan ? run_learner_check(*launch.with_weights, {}, quiet) : fail(Failure(plan.error()));
  if (check) {
    facts.weights_check = *check;
  } else {
    launch.notes.push_back("the run keeps gradients on slow links too: " +
                           check.error().errors.front().what);
  }
}

Checked Gatherer::check_training() {
  YETO_TRY(resolve(Stage::kLearner));
  const FlagValues& flags = launch.record.flags;
  if (contacts_nothing(flags)) {
    launch.notes.emplace_back("--offline: credentials, hosts, stores and the Hub were not checked");
  }
  YETO_TRY(check_sandboxes(launch));
  YETO_TRY(run_check_if_reachable());
  if (facts.check) {
    facts.length = lower_length(flags, data_size_of(*facts.check, flags));
  }
  if (facts.length) {  // Other rows may be split or dropped at that length.
    YETO_TRY(resolve(Stage::kLearner));
    YETO_TRY(run_check_if_reachable());
  }
  if (facts.check && launch.measures_links) {
    gather_for_link_check();
  }
  return resolve(Stage::kRun);
}

Checked Gatherer::finish() {
  launch.check = facts.check.value_or(LearnerCheck{});
  YETO_TRY(check_before_renting(launch, context_));
  YETO_TRY(check_credentials(launch, context_));
  if (const std::filesystem::path parent = launch.record.flags.text("resume-from");
      !parent.empty()) {
    // An adapter may be stored in 16 bits. The snapshot of a branch has its parent in fp32.
    facts.parent_bytes = static_cast<double>(2 * size_of(parent / artifact::kAdapterWeights) +
                                             size_of(parent / "parent.bin"));
  }
  facts.bucket_id = make_ulid();
  YETO_TRY(resolve(Stage::kRun));
  launch.notes.insert(launch.notes.begin(), decisions_.begin(), decisions_.end());
  return Unit{};
}

}  // namespace yeto::fleet::ops
