// SPDX-License-Identifier: Apache-2.0
// What a run takes from the adapter or snapshot of --resume-from or --branch-from.
#include "yeto/artifact/trained.h"
#include "yeto/base/words.h"
#include "yeto/config/agents.h"
#include "yeto/config/conditions.h"
#include "yeto/config/trainer_choice.h"
#include "yeto/data/build/build_recipe.h"
#include "yeto/fleet/resolve/rules.h"
#include "yeto/fleet/shape/training.h"
#include "yeto/fleet/spec/backends.h"
#include "yeto/lineage/branch.h"
#include "yeto/migrate/flags.h"

namespace yeto::fleet {
namespace {

Status check_islands(const lineage::Parent& parent, std::size_t islands) {
  const std::string where = parent.folder.string();
  const std::string before = told_by(parent, "seats").value_or("1");
  if (islands != 1 || before != "1") {
    return fail(ErrorCode::kConflict,
                strf("a snapshot resumes a single island, but its run had {} and --gpu names {}",
                     before, islands),
                where,
                "resume the whole run with --resume-run, or pass its adapter with --branch-from");
  }
  return Unit{};
}

Status take_form(const lineage::Parent& parent, RunRecord& record) {
  const std::vector<Slot> trainers = all_machines(record, true);
  const auto can_train = [&](const FlagValues& wanted) {
    return std::ranges::none_of(trainers, [&](const Slot& slot) {
      FlagValues own = wanted;
      apply_backend(own, slot);
      return config::choose_trainer(own, {}).refusal.has_value();
    });
  };
  return lineage::inherit_flags(parent, can_train, record.flags);
}

std::optional<double> told_number(const lineage::Parent& parent, FlagName flag) {
  std::string text =
      told_by(parent, config::find_flag(config::kLaunch, flag)->field()).value_or("");
  std::erase(text, '"');
  return number_of(text);
}

// The same training has its parent's automatic values, whatever today's rules or machines give.
void take_automatic_values(const lineage::Parent& parent, Draft& run) {
  const FlagValues& flags = run.flags();
  const auto take = [&](FlagName flag, double scale = 1) {
    if (const auto value = told_number(parent, flag);
        value && (!flags.given(flag) || flags.text(flag) == "auto")) {
      run.set(flag, strf("{:.12g}", *value / scale));
    }
  };
  take("inner-lr", told_number(parent, "lr-scale").value_or(1));
  if (std::string form = told_by(parent, "prompt_format").value_or("");
      std::erase(form, '"') > 0 && flags.text("prompt-format") == "auto") {
    run.set("prompt-format", form);
  }
  if (config::is_rl(flags)) {
    take("rl-max-policy-age");
    take("warmup-steps");
    take("rollout-max-response-len");
    take("rl-max-turns");
    if (config::is_multi_turn(flags)) {
      take("rollout-max-prompt-len");
    }
    take("seq-len");
  } else if (!is_batch_per_island(flags) && !flags.has("global-batch-size")) {
    take("batch-examples");
  }
  if (config::is_diffusion(flags)) {
    take("resolution");
    return;
  }
  if (flags.text("tuning") == "lora") {
    take("lora-expert-r");
  }
  // These machines may hold less than the parent's did, and the comparison then says so.
  const double length = told_number(parent, "seq-len").value_or(0);
  const bool is_limited = flags.has("seq-len") && flags.find("seq-len")->origin == "rule";
  if (length >= data::kDefaultSeqLen && (!is_limited || length < flags.number("seq-len"))) {
    take("seq-len");
  }
}

}  // namespace

std::optional<std::string> told_by(const lineage::Parent& parent, const std::string& field) {
  const auto found = parent.recipe.fields.find(field);
  return found == parent.recipe.fields.end() ? std::nullopt : std::optional(found->second.text);
}

std::optional<ExchangeMode> recorded_exchange(const lineage::Parent& parent) {
  std::string name = told_by(parent, "exchange").value_or("");
  std::erase(name, '"');
  return parse_exchange(name);
}

bool can_branch(const lineage::Parent& parent, RunRecord record) {
  return take_form(parent, record).has_value();
}

Status inherit_from_parent(Draft& run) {
  if (!run.facts.start) {
    return Unit{};
  }
  const StartingPoint& start = *run.facts.start;
  const lineage::Parent& parent = start.parent;
  FlagValues& flags = run.flags();
  if (start.is_branch || start.is_foreign()) {
    YETO_TRY(take_form(parent, run.record));
  } else if (parent.snapshot) {
    YETO_TRY(check_islands(parent, run.record.islands.size() - run.record.specs.size()));
  }
  flags.set("resume-from", {parent.folder.string(), start.place, "rule"});
  if (start.is_branch) {
    run.set("allow-weights-only", "true");
    return Unit{};
  }
  take_automatic_values(parent, run);
  migrate::take_kept_flags(artifact::recipe_json(parent.recipe.fields), flags);
  if (start.is_foreign()) {
    run.notes.emplace_back(
        "the adapter does not record how it was trained, so only its LoRA settings are compared");
  } else if (!parent.snapshot && !config::is_diffusion(flags) &&
             !told_by(parent, "parent_tokenizer")) {
    // The same training reads its rows as before, not with the files that it delivered.
    run.set("base-tokenizer", "true");
  }
  // A rented fleet has been priced for weights by now, so there the user has to name the exchange.
  if (recorded_exchange(parent) == ExchangeMode::kGradients && !run.estimate &&
      !config::chosen_exchange(flags)) {
    config::set_exchange(flags, ExchangeMode::kGradients);
  }
  return Unit{};
}

// The islands of a run that resumes on a repaired model report the digests that the run knows.
void keep_repaired_digests(Draft& run) {
  for (const auto& [now, before] : run.facts.repaired_digests) {
    const std::string pairs = run.flags().text("repaired-digest");
    const std::string pair = strf("{}={}", now, before);
    if (now != before && !before.empty() && pairs.find(pair) == pairs.npos) {
      run.set("repaired-digest", pairs.empty() ? pair : strf("{}\n{}", pairs, pair));
    }
  }
}

}  // namespace yeto::fleet
