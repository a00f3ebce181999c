// SPDX-License-Identifier: Apache-2.0
// What a plan costs as a whole: in hours, in dollars, and in loss.
#include <algorithm>
#include <cmath>

#include "yeto/base/format.h"
#include "yeto/fleet/shape/shape.h"

namespace yeto::fleet {
namespace {

// Rows of the table in kLossSource, less its first row. tests/e2e/test_shape_money.py compares
// them.
constexpr std::array<double, 2> kQ4LossPercent = {0.08, -0.04};
constexpr std::array<double, 2> kLongestIntervalLossPercent = {1.86, 0.04};

using Length = std::pair<double, std::string>;  // Hours of training, and the work in words.

// One for each limit whose size is known.
std::vector<Length> lengths_of(const ShapeAnswer& answer) {
  const Job& job = answer.request.job;
  const Figures& figures = answer.plan.figures;
  std::vector<Length> out;
  const auto add = [&](std::optional<double> count, double per_h, const char* unit) {
    if (count && per_h > 0) {
      out.emplace_back(*count / per_h, strf("{} {}", count_text(*count), unit));
    }
  };
  if (figures.rl) {
    const std::optional<double> steps = answer.data.steps;
    add(steps ? *steps / (job.rl->mini_batches * job.rl->update_epochs) : job.rl->rounds,
        figures.rl->rounds_h, "rounds");
  } else if (figures.together) {
    const auto limit = [&](const char* flag) {
      return answer.asked.has(flag) ? std::optional(answer.asked.number(flag)) : std::nullopt;
    };
    double steps_h = HUGE_VAL;
    for (const Island& island : answer.plan.islands) {
      steps_h = std::min(steps_h, island.live * kHour / island.pace.step_s);
    }
    add(answer.request.tokens, figures.together->tokens_per_s * kHour, "tokens");
    add(answer.data.tokens, figures.together->tokens_per_s * kHour, "tokens");
    add(limit("local-steps"), steps_h, "steps per island");
    add(limit("total-steps"), job.exchange.fragments * kHour / figures.together->interval_s,
        "rounds");
  }
  return out;
}

}  // namespace

std::string count_text(double count) {
  return count >= 1e12  ? strf("{:.3g} T", count / 1e12)
         : count >= 1e9 ? strf("{:.3g} B", count / 1e9)
         : count >= 1e6 ? strf("{:.3g} M", count / 1e6)
                        : strf("{:.0f}", count);
}

std::string syncer_place(const Job& job) {
  return is_rented(job.syncer_cloud) ? strf("{}/{}", job.syncer_cloud, job.syncer_region)
                                     : job.syncer_cloud;
}

std::optional<JobTotal> job_total(const ShapeAnswer& answer) {
  const std::vector<Length> lengths = lengths_of(answer);
  if (lengths.empty()) {
    return std::nullopt;
  }
  const Plan& plan = answer.plan;
  const auto& [training_h, work] = *std::ranges::min_element(lengths);
  const double start_h =
      std::ranges::max_element(plan.islands, {}, &Island::start_s)->start_s() / kHour;
  JobTotal out{work, start_h + training_h, start_h, std::nullopt};
  if (plan.figures.usd_h) {
    out.usd = out.hours * (*plan.figures.usd_h + answer.request.head_usd_h) +
              training_h * plan.figures.traffic_usd_h();
  }
  return out;
}

std::vector<TrafficSetting> traffic_settings(const ShapeAnswer& answer) {
  const Job& job = answer.request.job;
  std::vector<TrafficSetting> out;
  if (job.rl) {  // Nothing is picked there, and the measurements are of supervised training.
    return out;
  }
  if (job.exchange.bytes_up == kQ4Bytes && job.exchange.bytes_down == kQ4Bytes) {
    out.push_back({"wire-dtype", "q4", "updates are sent in 4 bits", kQ4LossPercent});
  }
  if (const double steps = job.exchange.interval_steps, usual = Exchange{}.interval_steps;
      steps > usual) {
    out.push_back(
        {"sync-interval-steps", strf("{:.0f}", steps),
         strf("updates are merged every {:.0f} steps instead of {:.0f}", steps, usual),
         steps == kIntervalStepsMax ? std::optional(kLongestIntervalLossPercent) : std::nullopt});
  }
  if (const double every_s = job.copies.checkpoint_every_s;
      every_s >= 60 && !job.copies.checkpoint.cloud.empty()) {
    out.push_back({"checkpoint-every", strf("{:g}", every_s),
                   strf("if the syncer fails, up to {:g} s of merges are lost", every_s)});
  }
  return out;
}

}  // namespace yeto::fleet
