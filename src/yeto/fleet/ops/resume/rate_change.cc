// SPDX-License-Identifier: Apache-2.0
// What a higher limit does to the learning rate of a resumed run.
#include <algorithm>

#include "yeto/config/conditions.h"
#include "yeto/fleet/ops/checks/learner_check.h"
#include "yeto/fleet/ops/resume/resume.h"
#include "yeto/sync/core/learning_rate.h"

namespace yeto::fleet::ops {
namespace {

constexpr double kRateRiseNoticed = 1.2;

// Without the warmup, which only a run that has hardly begun is still in.
wire::Schedule schedule_after_warmup(const FlagValues& flags) {
  using enum wire::ScheduleKind;
  const std::string kind = flags.text("schedule");
  return {.kind = kind == "cosine"   ? kCosine
                  : kind == "linear" ? kLinear
                  : kind == "wsd"    ? kWsd
                                     : kConstant,
          .min_ratio = flags.number("min-lr-ratio"),
          .decay = flags.number("decay-share") / 100};
}

}  // namespace

void note_rate_change(const RunRecord& before, std::optional<std::int64_t> steps_done,
                      Launch& launch) {
  const std::optional<std::int64_t> planned = parse_learner_check(before.check_json).steps;
  const std::optional<std::int64_t> now = parse_learner_check(launch.record.check_json).steps;
  if (!planned || !now || *planned <= 0 || *now <= *planned) {
    return;
  }
  const wire::Schedule schedule = schedule_after_warmup(launch.record.flags);
  const auto done = static_cast<double>(std::min(steps_done.value_or(*planned), *planned));
  const double last = sync::rate_share(schedule, done / static_cast<double>(*planned));
  const double next = sync::rate_share(schedule, done / static_cast<double>(*now));
  if (next > kRateRiseNoticed * last) {
    launch.notes.push_back(
        strf("the learning rate schedule now spans {} steps instead of {}, so the rate rises at "
             "once from about {:.0f} % to {:.0f} % of its peak; to continue at a rate of your "
             "choice, start a new run with --branch-from {} and --lr",
             *now, *planned, 100 * last, 100 * next, before.name));
  }
}

}  // namespace yeto::fleet::ops
