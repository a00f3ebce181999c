// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/run_spec.h"

#include <algorithm>

#include "yeto/base/words.h"
#include "yeto/config/agents.h"
#include "yeto/config/chat_templates.h"
#include "yeto/config/versions.h"
#include "yeto/fleet/spec/state_in_bucket.h"

namespace yeto::fleet {
namespace {

// A record may lack a flag, which then has its default.
double number_or_default(const FlagValues& flags, FlagName name) {
  static const FlagValues defaults = config::parse_line(config::kLaunch, {}).values;
  return std::clamp(flags.number(name, defaults.number(name)), 0.0, 4e9);  // Nanos hold two such.
}

int count_of(const FlagValues& flags, FlagName name) {
  return static_cast<int>(std::min(number_or_default(flags, name), 1e9));
}

RunSpec::Job job_spec(const FlagValues& flags) {
  // The `code` reward uses the sandbox, and any code of the user's may call it.
  const bool runs_code =
      config::is_multi_turn(flags) ||
      std::ranges::any_of(flags.list("reward-function"),
                          [](const std::string& name) { return name != "math"; });
  RunSpec::Job out{
      .kind = config::kind_of(flags),
      .is_full_tuning = flags.text("tuning") == "full",
      .counts_own_steps = config::is_rl(flags) || flags.has("local-steps") || flags.has("tokens"),
      .strict_rl_sync = flags.text("rl-sync-mode") == "strict",
      .needs_sandbox = runs_code && !flags.has("sandbox-url"),
      // A package index or a sandbox service may need a variable of --reward-env.
      .install_needs_secrets = flags.has("requirements") || flags.has("sandbox-url"),
      .env = flags.list("env"),
      .secret_names = flags.list("reward-env")};
  if (flags.has("rollout-url") || flags.has("teacher-url")) {
    out.secret_names.emplace_back("YETO_ENGINE_KEY");
  }
  return out;
}

RunSpec::Inputs inputs_spec(const FlagValues& flags) {
  RunSpec::Inputs out{flags.text("model"),      flags.text("teacher"),
                      flags.list("data"),       flags.list("val-data"),
                      flags.list("model-file"), flags.list("diffusion-adapter")};
  std::ranges::move(flags.list("training-adapter"), std::back_inserter(out.other_files));
  if (has_template_file(flags)) {
    out.other_files.push_back(flags.text("chat-template"));
  }
  return out;
}

RunSpec::Fleet fleet_spec(const FlagValues& flags) {
  return {.external_islands = count_of(flags, "external-learners"),
          .islands_min = count_of(flags, "min-islands"),
          .start_quorum = flags.has("start-quorum") ? std::optional(count_of(flags, "start-quorum"))
                                                    : std::nullopt,
          .lockstep = flags.on("lockstep"),
          .fixed_roster = flags.text("roster") == "fixed",
          .relaunches = flags.text("island-relaunch") != "false",
          .retries_until_up = flags.on("retry-until-up"),
          .max_recoveries = count_of(flags, "max-recoveries"),
          .modal_retries = count_of(flags, "modal-retries"),
          .keeps_done = flags.on("keep"),
          .keeps_failed = flags.on("keep") || flags.on("keep-abandoned")};
}

RunSpec::Head head_spec(const FlagValues& flags) {
  const std::string place = flags.text("syncer-region");
  const std::vector<std::string> parts = split(place, '/');
  RunSpec::Head out{
      .slot = {.cloud = parts.size() > 1 ? parts.front() : "aws", .region = parts.back()},
      // These have few CPU machines, and bill no traffic that the plan knows of.
      .may_move = !flags.given("syncer-region") &&
                  (place.starts_with("runpod/") || place.starts_with("verda/")),
      .public_address = flags.text("syncer-public-addr"),
      .slurm_job = flags.text("controller-job")};
  if (place.starts_with("ssh:")) {
    out.slot = {.cloud = "ssh", .hosts = {place.substr(4)}};
    return out;
  }
  if (const Cloud* cloud = catalogue().cloud(place); cloud != nullptr && cloud->is_rented()) {
    out.slot = {.cloud = place};
  }
  out.slot.options["mem"].value = flags.text("syncer-memory");
  if (flags.has("syncer-instance-type")) {
    out.slot.options["type"].value = flags.text("syncer-instance-type");
  } else if (config::exchanges_gradients(flags)) {
    out.slot.options["cpus"].value = "8";  // The planner's `syncer_cores`, with two threads each.
  }
  if (out.slot.cloud != "modal") {
    out.slot.options["disk"].value = flags.text("disk-size");
  }
  out.usd_h = flags.number("head-cost");
  return out;
}

RunSpec::Places places_spec(const FlagValues& flags) {
  const auto place = [&](FlagName name) { return Place(flags.text(name)); };
  return {.output = place("output"),
          .checkpoint_copy = place("checkpoint-copy"),
          .model_store = place("model-store"),
          .control = {place("control-store"), has_temporary_bucket(flags)},
          .snapshots = {place("snapshot-store"), has_default_store(flags, StoreKind::kSnapshots)},
          .cache = {place("cache-store"), has_default_store(flags, StoreKind::kCache)},
          .rl = {place("rl-store"), has_default_store(flags, StoreKind::kRl)},
          .state_goes_to_bucket = config::trains_alone(flags) && state_goes_to_bucket(flags, 1),
          .hub_public = flags.on("hf-public"),
          .hub_replace = flags.on("hf-replace")};
}

RunSpec::Timeouts timeouts_spec(const FlagValues& flags) {
  const auto time = [&](FlagName name) { return from_seconds(number_or_default(flags, name)); };
  return {.poll = time("controller-poll"),
          .lease = time("lease-ms") / 1000,
          .offer = time("offer-timeout"),
          .start = time("start-timeout"),
          .stall = time("stall-timeout"),
          .final = time("final-timeout"),
          .preempt_grace = time("preempt-grace"),
          .orphan = time("orphan-timeout"),
          .recover = time("recover-timeout"),
          .setup = flags.has("setup-timeout") ? std::optional(time("setup-timeout")) : std::nullopt,
          .modal_life_s = count_of(flags, "modal-timeout-s"),
          .orphan_is_given = flags.given("orphan-timeout"),
          .recover_is_given = flags.given("recover-timeout")};
}

RunSpec::Saving saving_spec(const FlagValues& flags) {
  return {
      .checkpoint_every_s = number_or_default(flags, "checkpoint-every"),
      .snapshot_every_s = number_or_default(flags, "snapshot-every"),
      .snapshots_kept = static_cast<std::size_t>(count_of(flags, "snapshot-keep")),
      .versions_kept = config::versions_kept(flags),
      .snapshots_kept_is_given = flags.given("snapshot-keep"),
      .keeps_best = flags.integer("keep-best", 1) != 0 && number_of(flags.text("eval-every")) != 0,
      .delivery = config::delivery_rule(flags),
      .discards_checkpoint = flags.on("discard-checkpoint"),
      .keeps_rl_samples = flags.on("rl-keep-samples"),
      .signing_key = flags.text("signing-key")};
}

}  // namespace

bool has_template_file(const FlagValues& flags) {
  return flags.has("chat-template") &&
         !config::is_inline_template(flags.text("chat-template"), flags.text("conventions"));
}

RunSpec run_spec_of(const FlagValues& flags) {
  return {.exchange = config::exchange_of(flags),
          .job = job_spec(flags),
          .inputs = inputs_spec(flags),
          .fleet = fleet_spec(flags),
          .head = head_spec(flags),
          .places = places_spec(flags),
          .limits = {.usd = number_of(flags.text("max-cost")),
                     .usd_h = number_of(flags.text("budget")),
                     .hours = number_of(flags.text("max-hours")),
                     .waives_cost = flags.text("max-cost") == "none"},
          .timeouts = timeouts_spec(flags),
          .saving = saving_spec(flags),
          .wandb = !flags.on("wandb")                      ? WandbMode::kOff
                   : flags.text("wandb-mode") == "offline" ? WandbMode::kOffline
                                                           : WandbMode::kOnline,
          .wandb_project = flags.text("wandb-project"),
          .writes_tensorboard = flags.on("tensorboard"),
          .is_dry_run = flags.on("dry-run"),
          .is_offline = flags.on("offline")};
}

}  // namespace yeto::fleet
