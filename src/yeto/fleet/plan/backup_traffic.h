// SPDX-License-Identifier: Apache-2.0
// What the backups of a planned fleet cost, and how old they get (spec/backups.h). Pure.
#pragma once

#include "yeto/fleet/plan/islands.h"

namespace yeto::fleet {

struct BackupFigures {
  int islands = 0;              // That keep a backup.
  double island_every_s = 0;    // 0 without such islands.
  double launcher_every_s = 0;  // 0 with a store, or without a head node.
  double usd_h = 0;
  double first_usd = 0;  // The copies that are made at once.
  // The training that is lost with the syncer's machine, without the time of a download.
  double at_risk_s = 0;
};

struct BackupLoad {
  double fleet_usd_h = 0;
  double merge_every_s = 0;  // 0 for a single RL trainer, which merges only at its end.
  int rl_trainers = 0;
  double cuts_h = 0;  // Of all of them.
};

BackupFigures backup_figures(const Job& job, const std::vector<const Island*>& islands,
                             const BackupLoad& load);

}  // namespace yeto::fleet
