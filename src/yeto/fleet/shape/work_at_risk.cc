// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/shape/work_at_risk.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/spec/lone_island.h"

namespace yeto::fleet {

std::string work_at_risk(const config::FlagValues& flags, int trainers, double planned_steps) {
  const bool rl = config::is_rl(flags);
  const std::string interval = flags.has("rl-cut-every")
                                   ? strf("{} rounds (--rl-cut-every)", flags.text("rl-cut-every"))
                                   : strf("{:g} s (--snapshot-every) and one round",
                                          std::max(30.0, flags.number("snapshot-every", 300)));
  std::string island =
      rl ? strf("losing a trainer costs at most {}, plus the time that a snapshot takes to upload",
                interval)
         : strf(
               "losing an island costs its steps since the last merge, about {:.0f} at most "
               "(--sync-interval-steps)",
               std::max({1.0, planned_steps, flags.number("sync-interval-steps", 24)}));
  if (config::exchanges_gradients(flags)) {
    island = "losing an island costs its part of one optimizer step";
  }
  const bool is_alone = trainers == 1 && would_train_alone(flags);
  if (is_alone) {
    island = strf(
        "losing the island's machine costs at most {:g} s of training (--checkpoint-every) "
        "and the time of two uploads",
        flags.number("checkpoint-every", 30));
  }
  const std::string head = flags.text("syncer-region", "auto");
  if (head == "auto" || head == "local") {
    return island;
  }
  if (!flags.has("control-store") &&
      (head.starts_with("ssh:") || store_beside(flags.text("output")).empty())) {
    return island + (flags.has(rl ? FlagName("snapshot-store") : FlagName("checkpoint-copy"))
                         ? "; without --control-store, losing the head node ends the run"
                         : "; without --control-store, losing the head node can lose all training");
  }
  return strf("{}; losing the head node costs {}, and yeto launch --resume-run replaces it", island,
              is_alone || (rl && trainers == 1)
                  ? "no more than that"
                  : strf("at most {:g} s of merges (--checkpoint-every) and an upload",
                         flags.number("checkpoint-every", 30)));
}

}  // namespace yeto::fleet
