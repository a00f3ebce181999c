// SPDX-License-Identifier: Apache-2.0
// The rules of resolve(), by the file that has them. resolve.cc has their order.
#pragma once

#include "yeto/fleet/resolve/resume.h"

namespace yeto::fleet {

// A run while it is being resolved.
struct Draft : Resolved {
  const FlagValues& given;
  const Facts& facts;
  bool sizes_disks = false;

  FlagValues& flags() { return record.flags; }
  const FlagValues& flags() const { return record.flags; }
  // Records an automatic value.
  void set(FlagName flag, std::string text) {
    record.flags.set(flag, {std::move(text), "", "rule"});
  }
  bool is_new() const { return !facts.stored; }
  // A stored run keeps its machines unless the command has a flag about them.
  bool is_placed_anew() const { return is_new() || fleet_changed; }
  // The parent of --resume-from, or null.
  const lineage::Parent* resumed_parent() const {
    return facts.start && !facts.start->is_branch ? &facts.start->parent : nullptr;
  }
};

// resume.cc
void take_changes(Draft& run);
Checked reopen_fleet(Draft& run);
// Undoes what the planner has changed about the training since `before`.
Checked keep_training(const FlagValues& before, Draft& run);
// Fails with the conflicts of a run. Those that a stored run had already only become notes.
Checked refuse_conflicts(Draft& run);

// rl.cc
void choose_rl_lengths(Draft& run);
void adapt_rl_to_gpus(Draft& run);
void set_rl_sync(Draft& run);
void store_rl_backend(Draft& run, const LearnerCheck& check);

// places.cc
void choose_stores(Draft& run);
void choose_wandb_mode(Draft& run);
void pin_sources(Draft& run, const LearnerCheck& check);
Checked choose_lasting_place(Draft& run);

// islands.cc, controller.cc and machines.cc
Checked place_islands(Draft& run);
Status place_controller(Draft& run);
void size_controller_job(Draft& run);
Status configure_machines(Draft& run);
Status size_machines(Draft& run);
void allow_for_images_and_parent(Draft& run);

// start_up.cc
Status use_kept_machines(Draft& run);
void estimate_start_up(Draft& run);

// parent.cc
Status inherit_from_parent(Draft& run);
std::optional<ExchangeMode> recorded_exchange(const lineage::Parent& parent);
void keep_repaired_digests(Draft& run);

// exchange.cc and weight_exchange.cc
void settle_lone_island(Draft& run);
// Whether the run has gradients only if its measured links allow it.
bool chooses_exchange_by_links(const Draft& run);
bool chooses_codec_by_links(const Draft& run);
// `with_weights` is null unless the links choose the exchange too.
void add_link_check(Draft& run, const Draft* with_weights);
void choose_gradient_codec(Draft& run);
void tune_weight_exchange(Draft& run);
void fit_merges_to_steps(Draft& run, const LearnerCheck& check);

// training.cc
void prepare_training(Draft& run);
void take_check(Draft& run, const std::optional<LearnerCheck>& check);

// limits.cc
void choose_length_of_run(Draft& run);
Checked choose_cost_limit(Draft& run);

}  // namespace yeto::fleet
