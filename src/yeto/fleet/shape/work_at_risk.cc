// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/shape/work_at_risk.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/spec/backups.h"
#include "yeto/fleet/spec/lasting_place.h"
#include "yeto/fleet/spec/lone_island.h"

namespace yeto::fleet {
namespace {

// `has_all_state`: the first island is the only one that trains, and has its own optimizer.
std::string head_loss_text(const config::FlagValues& flags, bool has_all_state,
                           const BackupFigures& backups) {
  const std::vector<Slot> slots = parse_fleet(flags.text("gpu")).fleet.slots;
  const auto can_keep = [&](const Slot& slot) {
    return can_keep_backup(slot, named_head_host(flags));
  };
  if (has_all_state && !slots.empty() && (slots.front().is_slurm() || can_keep(slots.front()))) {
    return "no more than that";
  }
  const double checkpoint_s = flags.number("checkpoint-every", 30);
  if (!needs_backups(flags)) {
    return strf("at most {:g} s of merges (--checkpoint-every) and an upload", checkpoint_s);
  }
  const bool on_islands = std::ranges::any_of(slots, can_keep);
  const double planned_s = on_islands ? backups.island_every_s : backups.launcher_every_s;
  const double wanted_s = flags.number("snapshot-every", 300);
  return strf("the training since the last backup, which {} every {:.0f} s ({})",
              on_islands ? "islands make" : "only this machine makes",
              std::max(planned_s, wanted_s),
              planned_s > wanted_s ? "more often would cost too much traffic" : "--snapshot-every");
}

}  // namespace

std::string named_head_host(const config::FlagValues& flags) {
  const std::string place = flags.text("syncer-region");
  return place.starts_with("ssh:") ? place.substr(4) : "";
}

std::optional<double> head_work_at_risk_s(const ShapeAnswer& answer) {
  if (answer.request.job.syncer_cloud == "local" || !work_at_risk_s(answer.plan)) {
    return std::nullopt;
  }
  return answer.plan.figures.backups.at_risk_s;
}

std::string planned_work_at_risk(const ShapeAnswer& answer) {
  const std::optional<double> lost_s = work_at_risk_s(answer.plan);
  if (!lost_s) {
    return "";
  }
  std::string out =
      strf("if an island fails, up to {} of its training is lost", human_seconds(*lost_s));
  if (const std::optional<double> head_s = head_work_at_risk_s(answer)) {
    out += "; if the head node fails, " +
           (*head_s > 0 ? "up to " + human_seconds(*head_s) : "nothing") + " is lost";
    if (has_no_lasting_place(answer.asked, answer)) {
      out += " (if this machine is off then, all training since the last backup is lost)";
    }
  }
  return out;
}

bool has_no_lasting_place(const config::FlagValues& flags, const ShapeAnswer& answer) {
  const auto has_none = [&](const Slot& slot) {
    return slot.is_rented() && lasting_place(flags, slot) == LastingPlace::kNone;
  };
  const std::vector<Slot>& slots = answer.chosen.slots;
  return answer.request.job.syncer_cloud != "local" && !answer.request.job.has_temporary_bucket() &&
         !slots.empty() && std::ranges::all_of(slots, has_none);
}

std::string work_at_risk(const ShapeAnswer& answer) {
  const config::FlagValues& flags = answer.launch;
  const auto trainers = parse_fleet(flags.text("gpu")).fleet.slots.size();
  return work_at_risk(flags, static_cast<int>(trainers), answer.plan.figures);
}

std::string work_at_risk(const config::FlagValues& flags, int trainers, const Figures& figures) {
  const double planned_steps = figures.together.value_or(Together{}).most_interval_steps();
  const bool rl = config::is_rl(flags);
  const std::string interval = flags.has("rl-cut-every")
                                   ? strf("{} rounds (--rl-cut-every)", flags.text("rl-cut-every"))
                                   : strf("{:g} s (--snapshot-every) and one round",
                                          std::max(30.0, flags.number("snapshot-every", 300)));
  std::string island =
      rl ? strf("losing a trainer costs at most {}, plus the time that a snapshot takes to upload",
                interval)
         : strf(
               "losing an island costs its steps since weights were last averaged, about {:.0f} at "
               "most "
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
  return strf("{}; losing the head node costs {}, and this machine replaces it while it is on",
              island, head_loss_text(flags, is_alone || (rl && trainers == 1), figures.backups));
}

}  // namespace yeto::fleet
