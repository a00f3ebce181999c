// SPDX-License-Identifier: Apache-2.0
#include "yeto/artifact/best.h"

#include <algorithm>

#include "yeto/artifact/manifest.h"
#include "yeto/artifact/versions.h"
#include "yeto/base/json_impl.h"

namespace yeto::artifact {
namespace {

LimitShare limit_share_of(const Json& json) {
  return {number_in(json, "lowest").value_or(0), number_in(json, "share").value_or(0),
          number_in(json, "earned").value_or(0)};
}

LimitScale limit_scale_of(const Json& json) {
  LimitScale out;
  if (const Json& sources = member(json, "sources"); sources.is_object()) {
    for (const auto& [name, part] : sources.items()) {
      out[name] = limit_share_of(part);
    }
  } else if (json.is_object()) {
    out[""] = limit_share_of(json);
  }
  return out;
}

// As `rescaled` in rl/scoring/limit_reward.py, by which a trainer compares its own versions.
double rescaled_score(const BestVersion& version, const LimitScale& now) {
  double score = version.score;
  for (const auto& [source, then] : version.limit_scale) {
    const auto reward_with = [earned = then.earned](double limit_reward) {
      return std::max(earned + limit_reward, std::min(earned, limit_reward));
    };
    if (const auto found = now.find(source); found != now.end()) {
      score +=
          then.share * (reward_with(found->second.limit_reward) - reward_with(then.limit_reward));
    }
  }
  return score;
}

// Weights for which the metric could not be computed have only their loss.
BestVersion supervised_score(double loss, const HeldoutScores& heldout) {
  BestVersion out{.folder = {}, .score = loss, .loss = loss};
  if (const RowScores* losses = find_metric(heldout.scores, kLossMetric)) {
    out.basis = losses->basis;
  }
  if (const RowScores* scores = heldout.selected(); scores && heldout.metric != kLossMetric) {
    out.basis = scores->basis;
    out.measure = BestVersion::Measure::kHeldoutMetric;
    out.metric = heldout.metric;
    out.score = scores->mean();
  }
  return out;
}

}  // namespace

bool BestVersion::beats(const BestVersion& other) const {
  if (measure != other.measure) {
    return measure > other.measure;
  }
  if (metric != other.metric || !basis.agrees_with(other.basis)) {
    return step > other.step;
  }
  if (measure == Measure::kHeldoutLoss) {
    return score < other.score;
  }
  if (measure == Measure::kHeldoutMetric) {
    return score == other.score ? loss < other.loss : score > other.score;
  }
  const BestVersion& later = round < other.round ? other : *this;
  const double own = rescaled_score(*this, later.limit_scale);
  const double others = rescaled_score(other, later.limit_scale);
  // Without a recorded scale, the trainer's choice stands.
  const bool lacks_scale =
      later.limit_scale.empty() && limit_scale.size() != other.limit_scale.size();
  return own == others || lacks_scale ? round > other.round : own > others;
}

std::optional<BestVersion> read_scored(const std::filesystem::path& folder) {
  return parse_scored(read_manifest_text(folder).value_or(""), folder);
}

std::optional<BestVersion> parse_scored(std::string_view text,
                                        const std::filesystem::path& folder) {
  const Result<Manifest> manifest = manifest_from_json(text, folder.string());
  if (!manifest) {
    return std::nullopt;
  }
  std::optional<BestVersion> out;
  if (const std::optional<double> loss = manifest->score.eval_loss) {
    out = supervised_score(*loss, heldout_scores_of(*manifest));
  } else if (const auto rl = manifest->others.find("rl"); rl != manifest->others.end()) {
    out = parse_rl_score(rl->second.text);
  }
  if (out) {
    out->folder = folder;
    out->step = step_of(*manifest);
  }
  return out;
}

std::optional<BestVersion> parse_rl_score(std::string_view text) {
  using Measure = BestVersion::Measure;
  const Json rl = try_parse_json(text);
  for (const auto& [key, measure] : {std::pair("heldout_reward", Measure::kHeldoutReward),
                                     {"training_reward", Measure::kTrainingReward}}) {
    if (const std::optional<double> score = number_in(rl, key)) {
      return BestVersion{{},
                         measure,
                         *score,
                         whole_number<std::int64_t>(member(rl, "rounds")),
                         limit_scale_of(member(rl, "limit_scale"))};
    }
  }
  return std::nullopt;
}

std::optional<BestVersion> find_best(const std::filesystem::path& run) {
  std::optional<BestVersion> out;
  std::error_code problem;
  for (const auto& island : std::filesystem::directory_iterator(run / "islands", problem)) {
    for (const char* kind : {"adapter", "model"}) {
      if (auto one = read_scored(island.path() / "best" / kind);
          one && (!out || one->beats(*out))) {
        out = std::move(one);
      }
    }
  }
  return out;
}

}  // namespace yeto::artifact
