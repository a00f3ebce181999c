// SPDX-License-Identifier: Apache-2.0
// What a plan costs as a whole: in hours, in dollars, and in loss.
#include <algorithm>
#include <cmath>
#include <ctime>

#include "yeto/base/clock.h"
#include "yeto/base/format.h"
#include "yeto/config/conditions.h"
#include "yeto/fleet/shape/shape.h"
#include "yeto/fleet/shape/training.h"
#include "yeto/fleet/spec/run_place.h"

namespace yeto::fleet {
namespace {

// Rows of the table in kLossSource, less its first row. tests/planner/test_shape_money.py compares
// them.
constexpr std::array<double, 2> kQ4LossPercent = {0.08, -0.04};
constexpr std::array<double, 2> kLongestIntervalLossPercent = {1.86, 0.04};

// Unless the batch is fixed, each GPU adds an example to a step. With fewer examples than this for
// each, more GPUs only make fewer steps over the same few images.
constexpr double kExamplesPerGpuMin = 16;
// They also divide the optimizer steps. Below this many, tasks/diffusion/model_check.py warns.
constexpr double kDiffusionStepsMin = 250;

// For data that the learner has not counted. A validation file is taken to fill --eval-rows.
double assumed_heldout_share(const FlagValues& flags, double examples) {
  const double rows = flags.has("val-data")
                          ? examples
                          : flags.number("val-rows") + flags.number("val-fraction") * examples;
  return std::min(rows, flags.number("eval-rows", rows)) / examples;
}

}  // namespace

std::string count_text(double count) {
  return count >= 1e12  ? strf("{:.3g} T", count / 1e12)
         : count >= 1e9 ? strf("{:.3g} B", count / 1e9)
         : count >= 1e6 ? strf("{:.3g} M", count / 1e6)
                        : strf("{:.0f}", count);
}

std::string syncer_place(const Job& job) {
  return job.syncer_region.empty() ? job.syncer_cloud
                                   : strf("{}/{}", job.syncer_cloud, job.syncer_region);
}

JobSize job_size(const ShapeAnswer& answer) {
  const DataSize& data = answer.data;
  if (const std::optional<RlWork>& rl = answer.request.job.rl) {
    return {.rounds =
                data.steps ? *data.steps / (rl->mini_batches * rl->update_epochs) : rl->rounds};
  }
  const auto limit = [&](FlagName flag) {
    return answer.asked.has(flag) ? std::optional(answer.asked.number(flag)) : std::nullopt;
  };
  JobSize out{answer.request.tokens, limit("local-steps"), limit("total-steps")};
  if (data.tokens) {
    out.tokens = std::min(*data.tokens, out.tokens.value_or(HUGE_VAL));
  }
  if (data.epoch_examples && data.example_tokens) {
    out.epoch_tokens = *data.epoch_examples * *data.example_tokens;
    out.heldout_tokens = out.epoch_tokens * data.heldout_share.value_or(assumed_heldout_share(
                                                answer.asked, *data.epoch_examples));
  }
  if (data.examples) {
    const double samples = in_work_units(answer.model, out.tokens.value_or(HUGE_VAL));
    const double gpus = std::min(*data.examples / kExamplesPerGpuMin, samples / kDiffusionStepsMin);
    const bool is_batch_fixed = !is_batch_per_island(answer.asked);
    out.gpus_max =
        static_cast<int>(std::clamp(is_batch_fixed ? data.batch.value_or(gpus) : gpus, 1.0, 1e6));
    out.encoding_s = *data.examples * answer.model.shape.encoding_s;
    out.shares_encodings = answer.asked.has("cache-store") || answer.asked.has("snapshot-store") ||
                           !default_store(answer.asked, StoreKind::kCache).empty();
  }
  return out;
}

const char* work_unit(const SizedModel& model) { return model.unit.c_str(); }

double in_work_units(const SizedModel& model, double tokens) { return tokens / model.unit_tokens; }

std::string work_text(const SizedModel& model, const JobTotal& total) {
  return total.unit == "tokens"
             ? strf("{} {}", count_text(in_work_units(model, total.count)), work_unit(model))
             : strf("{} {}", count_text(total.count), total.unit);
}

std::optional<double> work_at_risk_s(const Plan& plan) {
  const Figures& figures = plan.figures;
  if (const std::optional<Together>& together = figures.together) {
    return together->at_risk_s > 0
               ? together->at_risk_s
               : kHour / std::ranges::min(together->shares, {}, &Share::merges_h).merges_h;
  }
  if (figures.rl && figures.rl->cuts_h > 0) {
    return kHour * figures.rl->trainers / figures.rl->cuts_h;
  }
  return std::nullopt;
}

std::optional<Effort> relative_to_single(const ShapeAnswer& answer) {
  constexpr double kSameWorkMin = 0.8;
  if (!answer.single || answer.request.job.rl) {
    return std::nullopt;
  }
  const JobSize size = job_size(answer);
  const Purchase fleet = {answer.request, answer.plan};
  const auto tokens = [&](const Purchase& one) {
    return job_total(one.request, one.plan, size).value_or(JobTotal{}).tokens;
  };
  const auto [less, more] = std::minmax({tokens(fleet), tokens(*answer.single)});
  if (less < kSameWorkMin * more) {
    return std::nullopt;
  }
  const Effort ours = effort_of(fleet, size);
  const Effort single = effort_of(*answer.single, size);
  return Effort{ours.hours / single.hours, single.usd > 0 ? ours.usd / single.usd : 1};
}

std::optional<int> age_days(const Offer& offer) {
  std::tm day = {};
  if (::strptime(offer.as_of.c_str(), "%Y-%m-%d", &day) == nullptr) {
    return std::nullopt;
  }
  const double age_s = wall_now() - static_cast<double>(::timegm(&day));
  return static_cast<int>(std::max(0.0, age_s) / (24 * kHour));
}

std::vector<TrafficSetting> traffic_settings(const ShapeAnswer& answer) {
  const Job& job = answer.request.job;
  std::vector<TrafficSetting> out;
  if (job.rl) {  // Nothing is picked there, and the measurements are of supervised training.
    return out;
  }
  if (trains_alone(job.exchange.mode)) {
    const double every_s = job.copies.checkpoint_every_s;
    return {{"checkpoint-every", strf("{:g}", every_s),
             strf("the island uploads a checkpoint of {}{}, and waits {:g} s between uploads",
                  human_bytes(job.exchange.bytes_both()),
                  job.exchange.to_bucket ? " to the bucket" : "", every_s)}};
  }
  if (job.exchange.bytes_up == kQ2Bytes) {
    out.push_back(
        {"wire-dtype", "q2",
         strf("updates are sent in 2 bits, which counts as learning {:.0f} % less than one machine",
              100 * job.priors.q2_loss)});
  } else if (!exchanges_gradients(job.exchange.mode) && job.exchange.bytes_up == kQ4Bytes &&
             job.exchange.bytes_down == kQ4Bytes) {
    out.push_back({"wire-dtype", "q4", "updates are sent in 4 bits", kQ4LossPercent});
  }
  if (const double steps = job.exchange.interval_steps, usual = Exchange{}.interval_steps;
      steps > usual) {
    out.push_back({"sync-interval-steps", strf("{:.0f}", steps),
                   strf("weights are averaged every {:.0f} steps instead of {:.0f}", steps, usual),
                   steps == kIntervalStepsMax && answer.plan.islands.size() > 1
                       ? std::optional(kLongestIntervalLossPercent)
                       : std::nullopt});
  }
  if (const double every_s = job.copies.checkpoint_every_s;
      every_s >= 60 && !job.copies.checkpoint.cloud.empty()) {
    out.push_back({"checkpoint-every", strf("{:g}", every_s),
                   strf("the checkpoint is copied to the bucket every {:g} s", every_s)});
  }
  return out;
}

}  // namespace yeto::fleet
