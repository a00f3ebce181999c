// SPDX-License-Identifier: Apache-2.0
// The automatic settings of islands that exchange weights; docs/benchmarks/convergence.md has the
// evidence. They are stored as flags of the run, so a resumed run keeps its own.
#include <algorithm>
#include <cmath>
#include <cstdlib>

#include "yeto/config/conditions.h"
#include "yeto/fleet/ops/launch/launch_steps.h"
#include "yeto/fleet/plan/speed.h"
#include "yeto/fleet/shape/exchange.h"

namespace yeto::fleet::ops {
namespace {

constexpr double kRateScaleMax = 3;
constexpr const char* kIslandBetas = "0.3,0.999";

// An island's gradient is noisier than the fleet's, so its optimizer takes shorter steps along it.
// And a merge averages that noise as momentum would, which then only adds delay.
void tune_optimizer(Launch& launch) {
  FlagValues& flags = launch.record.flags;
  if (flags.text("inner-lr") == "auto" && !flags.has("lr-scale")) {
    const double scale = std::min(std::sqrt(launch.record.seats()), kRateScaleMax);
    set_by_rule(flags, "lr-scale", strf("{:.2g}", scale));
    if (!flags.given("betas") && flags.text("optimizer") != "muon") {
      set_by_rule(flags, "betas", kIslandBetas);
    }
  }
}

bool may_merge_often(const FlagValues& flags) {
  return !flags.given("sync-interval-steps") && !flags.given("wire-dtype") &&
         !flags.has("push-dtype") && !flags.has("bcast-dtype") && !flags.has("total-steps");
}

// About as many bytes as bf16 takes at the default interval, so the links need not be known.
void merge_often(Launch& launch) {
  set_by_rule(launch.record.flags, "sync-interval-steps", strf("{:g}", kIntervalStepsMin));
  set_by_rule(launch.record.flags, "wire-dtype", "q4");
  launch.notes.push_back(
      strf("--sync-interval-steps {:g} --wire-dtype q4: averaging the weights often, with 4-bit "
           "updates, learns more",
           kIntervalStepsMin));
}

// With --resume-from, the command that made the parent must give its settings again.
void inherit_settings(const lineage::Parent& parent, Launch& launch) {
  FlagValues& flags = launch.record.flags;
  if (const auto scale = told_by(parent, "lr_scale"); scale && !flags.has("lr-scale")) {
    set_by_rule(flags, "lr-scale", *scale);
  }
  if (told_by(parent, "betas") == strf("[{}]", kIslandBetas) && !flags.given("betas")) {
    set_by_rule(flags, "betas", kIslandBetas);
  }
  if (told_by(parent, "outer") == "\"direct\"" && !flags.given("outer") &&
      !flags.given("outer-lr") && !flags.given("correction")) {
    set_by_rule(flags, "outer", "direct");
  }
  const std::string interval = told_by(parent, "sync_interval_steps").value_or("inf");
  if (told_by(parent, "wire_dtype") == "\"q4\"" && may_merge_often(flags) &&
      std::strtod(interval.c_str(), nullptr) <= kIntervalStepsMin) {
    merge_often(launch);
  }
}

}  // namespace

void tune_weight_exchange(Launch& launch) {
  const FlagValues& flags = launch.record.flags;
  if (launch.start && launch.start->mode == "resume") {
    return inherit_settings(launch.start->parent, launch);
  }
  if (launch.record.seats() < 2 || config::is_rl(flags) || config::is_diffusion(flags) ||
      flags.on("lockstep")) {
    return;
  }
  if (flags.text("optimizer") != "sgd" && config::kind_of(flags).bit == config::kSft) {
    tune_optimizer(launch);
  }
  // Where the links are known, the planner chooses. Copying a whole model so often costs GPU time.
  if (may_merge_often(flags) && !has_known_links(flags) && flags.text("tuning") != "full") {
    merge_often(launch);
  }
}

}  // namespace yeto::fleet::ops
