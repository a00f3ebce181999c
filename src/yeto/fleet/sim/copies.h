// SPDX-License-Identifier: Apache-2.0
// The copies of a run's state that are not on its head: the backups of islands and of the launching
// machine, and what orphans have saved. The product's rules say who makes them, and when.
#pragma once

#include "yeto/fleet/sim/world.h"
#include "yeto/fleet/spec/lasting_place.h"

namespace yeto::fleet::sim {

class Copies {
 public:
  Copies(const Scenario& scenario, const Options& options, World& world);

  // `spent_usd` is 0 without a billing.
  void tick(double spent_usd);
  // With a billing, the head stays until the launching machine has the final checkpoint.
  bool is_downloading_final_state() const;
  // The newest state that needs neither the head nor an island.
  Weights lasting() const { return newer(newer(on_launcher_, rescued_), world_.in_store); }
  // The newest state on an island whose node still runs.
  Weights on_islands() const;
  // From the head to the launching machine, or to a remote --output.
  Nanos result_transfer_time() const;
  bool has_lasting_place() const { return place_ != LastingPlace::kNone; }
  // How far each kind of backup may be behind the head; 0 if the run has none.
  Nanos island_lag() const { return island_interval_; }
  Nanos launcher_lag() const {
    return launcher_interval_ > 0 ? launcher_interval_ + 2 * launcher_download_ : 0;
  }

 private:
  // A download that is repeated after a pause.
  struct Backup {
    Upload transfer;
    Nanos due = 0;
  };
  struct Node {
    std::optional<Backup> backup;  // Set if the head has chosen it to keep one.
    Upload rescue;
    Upload to_successor;
  };

  // Returns for how long it has downloaded in this tick.
  Nanos advance(Backup& backup, Weights& copy, Nanos interval, Nanos duration) const;
  void serve_launcher(double spent_usd);
  void serve_head(std::size_t machine);

  const Scenario& scenario_;
  const Options& options_;
  World& world_;
  LastingPlace place_ = LastingPlace::kNone;
  Nanos island_interval_ = 0;
  Nanos launcher_interval_ = 0;
  Nanos launcher_download_ = 0;
  std::vector<Node> nodes_;  // As World::learners.
  int keepers_ = 0;
  Backup launcher_backup_;
  Weights on_launcher_;
  Weights rescued_;
};

}  // namespace yeto::fleet::sim
