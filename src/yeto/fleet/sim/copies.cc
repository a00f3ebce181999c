// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/sim/copies.h"

#include "yeto/base/exchange_mode.h"
#include "yeto/fleet/catalogue/catalogue.h"
#include "yeto/fleet/spec/backups.h"

namespace yeto::fleet::sim {
namespace {

constexpr double kLauncherBytesPerS = 100e6 / 8;

// As a launch with default flags records them.
FlagValues launch_flags(const Scenario& scenario) {
  FlagValues flags;
  const auto set = [&](config::FlagName name, const std::string& value) {
    flags.set(name, {value, value, "argv"});
  };
  set("output", std::string(kOutputPlaces.at(static_cast<std::size_t>(scenario.output))));
  set("training-mode", scenario.is_rl() ? "rl" : "sft");
  set("exchange",
      exchange_name(scenario.trains_alone() ? ExchangeMode::kNone : ExchangeMode::kWeights));
  if (scenario.has_control_store()) {
    set("control-store", "s3://bucket/yeto-runs");
  }
  return flags;
}

Nanos backup_interval(const Scenario& scenario, double bytes, Reach reach, double share) {
  const double usd = bytes / 1e9 * catalogue().egress_usd_gb("aws", reach).value();
  return from_seconds(backup_interval_s(seconds(kSnapshotInterval), usd, scenario.usd_h(), share));
}

}  // namespace

Copies::Copies(const Scenario& scenario, const Options& options, World& world)
    : scenario_(scenario), options_(options), world_(world) {
  const FlagValues flags = launch_flags(scenario);
  const double bytes = 3 * static_cast<double>(scenario.weight_bytes);
  place_ = lasting_place(flags, {scenario.first_cloud, scenario.nodes, 8, "h100"});
  if (needs_backups(flags)) {
    launcher_interval_ = backup_interval(scenario, bytes, Reach::kInternet, kLauncherBackupShare);
  }
  if (needs_backups(flags) || scenario.has_temporary_bucket()) {
    launcher_download_ = from_seconds(bytes / kLauncherBytesPerS);
  }
  // With one RL trainer, the syncer's checkpoint has nothing before the end.
  if (needs_island_backups(flags, scenario.nodes) && !scenario.is_rl()) {
    const Reach reach = scenario.first_cloud == "aws" ? Reach::kCloud : Reach::kInternet;
    const int keepers = std::min(kBackupIslandsMax, scenario.islands());
    island_interval_ = backup_interval(scenario, keepers * bytes, reach, kIslandBackupShare);
  }
}

Nanos Copies::advance(Backup& backup, Weights& copy, Nanos interval, Nanos duration) const {
  if (interval == 0 || !options_.makes_backups || world_.now < backup.due ||
      world_.has(Cause::kControllerCrash)) {
    return 0;
  }
  Weights arrived = copy;
  const Nanos sent = backup.transfer.advance(world_.on_head, arrived, duration);
  if (arrived.step > copy.step) {
    copy = arrived;
    backup.due = world_.now + interval;
  }
  return sent;
}

bool Copies::is_downloading_final_state() const {
  return scenario_.billing && launcher_download_ > 0 && !scenario_.discards_checkpoint &&
         world_.result_has_arrived && on_launcher_.step < world_.on_head.step;
}

void Copies::serve_launcher(double spent_usd) {
  Upload& transfer = launcher_backup_.transfer;
  Nanos interval = launcher_interval_;
  if (is_downloading_final_state()) {
    interval = kTick;
    launcher_backup_.due = 0;
    if (transfer.sending && transfer.sending->step < world_.on_head.step) {
      transfer = {};
    }
  } else if (scenario_.billing &&
             scenario_.billing->launcher_copy_usd >
                 std::max(kFirstBackupUsdMax, kLauncherBackupShare * spent_usd)) {
    return;
  }
  if (const Nanos sent = advance(launcher_backup_, on_launcher_, interval, launcher_download_)) {
    world_.moved.launcher_copies += seconds(sent) / seconds(launcher_download_);
  }
}

void Copies::serve_head(std::size_t machine) {
  Node& node = nodes_[machine];
  Learner& learner = world_.learners[machine];
  if (!node.backup && keepers_ < kBackupIslandsMax) {
    node.backup = Backup{};
    keepers_ += 1;
  }
  if (node.backup) {
    advance(*node.backup, learner.on_disk, island_interval_, scenario_.upload);
  }
  if (world_.recovering && !world_.syncer_up) {
    node.to_successor.advance(learner.on_disk, world_.on_head, scenario_.upload);
  }
}

void Copies::tick(double spent_usd) {
  if (world_.relay_up && world_.launcher_is_awake()) {
    serve_launcher(spent_usd);
  } else {
    launcher_backup_.transfer = {};
  }
  nodes_.resize(world_.learners.size());
  for (std::size_t machine = 0; machine < nodes_.size(); ++machine) {
    if (world_.reaches_head(machine)) {
      serve_head(machine);
      continue;
    }
    Node& node = nodes_[machine];
    if (node.backup) {
      node.backup.reset();
      keepers_ -= 1;
    }
    const Learner& learner = world_.learners[machine];
    if (place_ == LastingPlace::kOutput && options_.orphans_save &&
        world_.cloud.machines[machine].is_up(world_.now) && learner.loaded >= kInstallTime &&
        world_.time_without_head(machine) > kOrphanDelay) {
      // A rescue begins with the result, and a finished run needs no more.
      const Nanos duration = world_.has_result(machine) ? result_transfer_time() : scenario_.upload;
      node.rescue.advance(learner.on_disk, rescued_, duration);
    }
  }
}

Nanos Copies::result_transfer_time() const {
  if (scenario_.billing) {
    return scenario_.billing->result_download.time;
  }
  return scenario_.output == Output::kLocal ? launcher_download_ / 3 : scenario_.upload / 3;
}

Weights Copies::on_islands() const {
  Weights out;
  for (std::size_t machine = 0; machine < world_.learners.size(); ++machine) {
    if (world_.node_runs(machine)) {
      const Learner& learner = world_.learners[machine];
      out = newer(out, newer(learner.on_disk, learner.cut));
    }
  }
  return out;
}

}  // namespace yeto::fleet::sim
