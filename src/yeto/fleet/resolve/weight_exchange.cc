// SPDX-License-Identifier: Apache-2.0
// The automatic settings of islands that exchange weights; docs/benchmarks/convergence.md has the
// evidence. They are stored as flags of the run, so a resumed run keeps its own.
#include <algorithm>
#include <cmath>
#include <cstdlib>

#include "yeto/config/conditions.h"
#include "yeto/fleet/plan/speed.h"
#include "yeto/fleet/resolve/rules.h"
#include "yeto/fleet/shape/exchange.h"
#include "yeto/merge/merge.h"

namespace yeto::fleet {
namespace {

constexpr double kRateScaleMax = 3;
constexpr const char* kIslandBetas = "0.3,0.999";

// An island's gradient is noisier than the fleet's, so its optimizer takes shorter steps along it.
// And a merge averages that noise as momentum would, which then only adds delay.
void tune_optimizer(Draft& run) {
  FlagValues& flags = run.flags();
  const int islands = run.record.counted_trainers();
  if (islands > 1 && flags.text("inner-lr") == "auto" && !flags.has("lr-scale")) {
    const double scale = std::min(std::sqrt(islands), kRateScaleMax);
    run.set("lr-scale", strf("{:.2g}", scale));
    if (!flags.given("betas") && flags.text("optimizer") != "muon") {
      run.set("betas", kIslandBetas);
    }
  }
}

bool may_merge_often(const FlagValues& flags) {
  return !flags.given("sync-interval-steps") && !flags.given("wire-dtype") &&
         !flags.has("total-steps");
}

// About as many bytes as bf16 takes at the default interval, so the links need not be known.
void merge_often(Draft& run) {
  run.set("sync-interval-steps", strf("{:g}", kIntervalStepsMin));
  run.set("wire-dtype", "q4");
  run.notes.push_back(
      strf("--sync-interval-steps {:g} --wire-dtype q4: averaging the weights often, with 4-bit "
           "updates, learns more",
           kIntervalStepsMin));
}

void tune_language_model(Draft& run) {
  const FlagValues& flags = run.flags();
  if (flags.text("optimizer") != "sgd" && config::kind_of(flags).bit == config::kSft) {
    tune_optimizer(run);
  }
  // Where the links are known, the planner chooses. Copying a whole model so often costs GPU time.
  if (may_merge_often(flags) && !has_known_links(flags) && flags.text("tuning") != "full") {
    merge_often(run);
  }
}

// With --resume-from, the command that made the parent must give its settings again.
void inherit_settings(const lineage::Parent& parent, Draft& run) {
  FlagValues& flags = run.flags();
  if (const auto scale = told_by(parent, "lr_scale"); scale && !flags.has("lr-scale")) {
    run.set("lr-scale", *scale);
  }
  if (told_by(parent, "betas") == strf("[{}]", kIslandBetas) && !flags.given("betas")) {
    run.set("betas", kIslandBetas);
  }
  if (told_by(parent, "outer") == "\"direct\"" && !flags.given("outer") &&
      !flags.given("outer-lr") && !flags.given("correction")) {
    run.set("outer", "direct");
  }
  const std::string interval = told_by(parent, "sync_interval_steps").value_or("inf");
  if (told_by(parent, "wire_dtype") == "\"q4\"" && may_merge_often(flags) &&
      std::strtod(interval.c_str(), nullptr) <= kIntervalStepsMin) {
    merge_often(run);
  } else if (const auto codec = told_by(parent, "wire_dtype"); codec && compresses_weights(flags)) {
    run.set("wire-dtype", codec->substr(1, codec->size() - 2));
  }
}

// A fragment that is merged only once or twice learns little from the other islands, so the
// interval is lowered if the planned steps would merge it fewer than four times.
void lower_sync_interval(Draft& run, const LearnerCheck& check) {
  constexpr std::int64_t kMergesWanted = 4;
  FlagValues& flags = run.flags();
  const std::int64_t interval = flags.integer("sync-interval-steps");
  const std::int64_t steps = check.steps.value_or(flags.integer("local-steps", -1));
  const std::int64_t lowered = std::max<std::int64_t>(1, steps / kMergesWanted);
  if (steps >= 0 && lowered < interval) {
    run.set("sync-interval-steps", std::to_string(lowered));
    run.notes.push_back(
        strf("--sync-interval-steps {} -> {}: an island makes about {} steps, and the weights "
             "should be averaged at least {} times",
             interval, lowered, steps, kMergesWanted));
  }
}

// An island leases the rows of several steps ahead, so in a very short run the first one to ask
// would get them all. An island that joins by itself may never come, and cannot have a fixed share.
void share_few_rows(Draft& run, const LearnerCheck& check) {
  constexpr std::int64_t kStepsLeased = 8;
  FlagValues& flags = run.flags();
  const std::int64_t steps = check.steps.value_or(kStepsLeased);
  const bool all_come = flags.integer("external-learners") == 0 &&
                        std::ranges::none_of(run.record.islands,
                                             [](const Slot& slot) { return slot.has("optional"); });
  if (steps < kStepsLeased && flags.has("epochs") && run.record.seats() > 1 && all_come &&
      flags.text("data-sharding") == "auto") {
    run.set("data-sharding", "static");
  }
}

// The learner's check warns of the other limits, but does not know this one.
void warn_of_few_rounds(Draft& run) {
  constexpr std::int64_t kStepsToLearn = 20;
  const FlagValues& flags = run.flags();
  const std::int64_t steps = flags.integer("total-steps") * flags.integer("sync-interval-steps") /
                             flags.integer("fragments", 1);
  if (steps > 0 && steps < kStepsToLearn) {
    run.notes.push_back(
        strf("the run may be too short to learn: --total-steps {} ends it after about {} optimizer "
             "steps per island; raise it, or use --epochs instead",
             flags.text("total-steps"), steps));
  }
}

}  // namespace

void tune_weight_exchange(Draft& run) {
  const FlagValues& flags = run.flags();
  if (const lineage::Parent* const parent = run.resumed_parent()) {
    return inherit_settings(*parent, run);
  }
  if (run.record.seats() < 2 || config::is_rl(flags) || flags.on("lockstep")) {
    return;
  }
  if (!config::is_diffusion(flags)) {
    tune_language_model(run);
  }
  if (compresses_weights(flags)) {
    run.set("wire-dtype", "q4");
    run.links_choose_codec = flags.integer("external-learners") == 0;
    run.notes.push_back(strf("--wire-dtype q4: updates are sent in 4 bits, {}",
                             run.links_choose_codec
                                 ? "unless the measured links are fast enough for more"
                                 : "because the links of machines that join are not known"));
  }
}

void fit_merges_to_steps(Draft& run, const LearnerCheck& check) {
  lower_sync_interval(run, check);
  share_few_rows(run, check);
  warn_of_few_rounds(run);
  if (run.record.seats() > 1) {
    run.notes.emplace_back(
        "the islands exchange weights, so the result differs from one machine's, and depends on "
        "their number and speed");
  }
  // Like the rate that the parser fills in for a given --outer.
  if (const FlagValues& flags = run.flags();
      flags.text("outer") == "auto" && !flags.has("outer-lr")) {
    const float rate = merge::OuterRule::of(merge::OuterKind::kAuto).lr;
    run.flags().set("outer-lr", {strf("{}", rate), "", "preset"});
  }
}

}  // namespace yeto::fleet
