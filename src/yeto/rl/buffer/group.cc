// SPDX-License-Identifier: Apache-2.0
#include "yeto/rl/buffer/group.h"

#include <algorithm>
#include <cmath>
#include <set>

namespace yeto::rl {
namespace {

bool spans_cover_mask(const Sample& sample) {
  std::vector<std::uint8_t> covered(sample.loss_mask.size());
  std::uint32_t previous_end = 0;
  for (const VersionSpan& span : sample.versions) {
    if (span.begin < previous_end || span.end < span.begin || span.end > covered.size()) {
      return false;
    }
    std::fill(covered.begin() + span.begin, covered.begin() + span.end, std::uint8_t{1});
    previous_end = span.end;
  }
  return covered == sample.loss_mask;
}

}  // namespace

void Outcomes::count(std::string_view finish, bool has_reward) {
  if (!has_reward) {
    ++lost;
  } else if (finish == "stop") {
    ++finished;
  } else if (finish == "abandoned") {
    ++abandoned;
  } else {
    ++limit;
  }
}

Outcomes& Outcomes::operator+=(const Outcomes& other) {
  finished += other.finished;
  limit += other.limit;
  abandoned += other.abandoned;
  lost += other.lost;
  for (const auto& [cause, count] : other.refusals) {
    refusals[cause] += count;
  }
  return *this;
}

Outcomes outcomes_of(const Group& group) {
  Outcomes outcomes{.lost = group.lost_attempts};
  for (const Episode& episode : group.episodes) {
    outcomes.count(episode.finish, episode.reward.has_value());
    outcomes += {.refusals = episode.refusals};
  }
  return outcomes;
}

bool has_variance(const Group& group, const std::string& metric) {
  const bool all_have_metric = std::ranges::all_of(group.episodes, [&](const Episode& episode) {
    return !episode.reward || episode.components.contains(metric);
  });
  std::set<double> values;
  for (const Episode& episode : group.episodes) {
    if (episode.reward) {
      values.insert(all_have_metric ? episode.components.at(metric) : *episode.reward);
    }
  }
  return values.size() > 1;
}

std::string_view find_defect(const Group& group) {
  for (const Episode& episode : group.episodes) {
    for (const Sample& sample : episode.samples) {
      if (!spans_cover_mask(sample)) {
        return "its policy versions do not cover exactly the generated tokens";
      }
      if (std::ranges::any_of(sample.ids, [](std::int32_t id) { return id < 0; })) {
        return "a token id is negative";
      }
      const auto is_finite = [](float value) { return std::isfinite(value); };
      if (!std::ranges::all_of(sample.logprobs, is_finite) ||
          !std::ranges::all_of(sample.teacher_logprobs, is_finite)) {
        return "a log-prob from the engine is NaN or infinite";
      }
    }
  }
  return {};
}

}  // namespace yeto::rl
