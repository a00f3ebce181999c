// SPDX-License-Identifier: Apache-2.0
// Memory, speed and traffic of RL islands, alone and together. rl_speed.cc has the
// formulas. Pure functions; every `job` here has `rl`.
#pragma once

#include <optional>
#include <span>
#include <string_view>

#include "yeto/fleet/plan/islands.h"

namespace yeto::fleet {

// Sets memory, `fitted.fits` and `rl` of an island from make_island(), whatever they were before.
void size_for_rl(const Job& job, RlRole role, const Layout& layout, Island& island);

// What one round of one trainer island moves, in bytes.
struct RoundBytes {
  std::string_view release;  // adapter, delta or full
  double weights = 0;        // The files that an engine loads.
  double release_up = 0;     // With the share of the periodic full releases.
  double release_down = 0;   // To each island with engines.
  double samples = 0;        // Written once and read once.
};
RoundBytes round_bytes(const Job& job, const Island& trainer);

struct RlFigures {
  Layout layout;
  std::string_view placement;  // colocated, partitioned or decoupled
  int trainers = 0;
  RoundBytes bytes;
  // The rest is 0 if a device's speed is unknown or the model does not fit. Times are those of the
  // slowest trainer.
  double rounds_h = 0;
  double generate_s = 0;
  double train_s = 0;
  double release_s = 0;  // Moving weights and samples.
  double sync_s = 0;     // Waiting for the other trainers and the syncer.
  // Of all islands together. Prices leave out the ends whose price is unknown.
  double sync_bytes_h = 0;
  double releases_usd_h = 0;
  double samples_usd_h = 0;
  double cuts_h = 0;      // That the trainers send to the head.
  double sync_usd_h = 0;  // These two include the cuts.
  double checkpoint_usd_h = 0;
  bool prices_known = true;

  double traffic_usd_h() const {
    return releases_usd_h + samples_usd_h + sync_usd_h + checkpoint_usd_h;
  }
};

// Of islands that are sized for `layout`, at least one; the trainers come first. Rollout islands
// are dealt to the trainers in turn. The teacher's island, if any, is the last.
RlFigures rl_figures(const Job& job, const Layout& layout, std::span<const Island* const> islands);

}  // namespace yeto::fleet
