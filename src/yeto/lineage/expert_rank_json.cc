// SPDX-License-Identifier: Apache-2.0
#include "yeto/lineage/expert_rank.h"

#include <algorithm>
#include <cmath>
#include <set>
#include <string>
#include <vector>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/words.h"

namespace yeto::lineage {
namespace {

using Targets = std::set<std::string>;

tl::unexpected<Error> cannot_train(std::string_view what) {
  return fail(ErrorCode::kModel, strf("training an adapter {} is not supported", what));
}

// The one value that a field of patterns leaves to all `targets`. It must name nothing else.
Result<double> expert_value(const Json& config, const char* field, const Targets& targets,
                            double usual) {
  const Json patterns = config.value(field, Json());
  Targets named;
  std::set<double> values;
  for (const auto& entry : patterns.items()) {
    const auto target = std::ranges::find_if(
        targets, [&](const std::string& one) { return ("." + one).ends_with("." + entry.key()); });
    named.insert(target == targets.end() ? "" : *target);
    values.insert(entry.value().get<double>());
  }
  if (values.empty()) {
    return usual;
  }
  if (named != targets || values.size() > 1) {
    return cannot_train(strf("with a {}", field));
  }
  return *values.begin();
}

Targets leaves_of(const Targets& targets) {
  Targets leaves;
  for (const std::string& target : targets) {
    leaves.insert(target.substr(target.rfind('.') + 1));
  }
  return leaves;
}

Status check_form(const Json& config) {
  if (config.value("target_modules", Json()).empty()) {
    return cannot_train("without target_modules");
  }
  std::vector<double> version;
  for (const std::string& part : split(config.value("peft_version", ""), '.')) {
    version.push_back(number_of(part).value_or(0));
  }
  if (version < std::vector<double>{0, 19, 1}) {
    return cannot_train("for experts from PEFT before 0.19.1, whose axes may be swapped,");
  }
  return Unit{};
}

Result<std::uint64_t> checked_rank(const Json& config) {
  const Json listed = config.value("target_parameters", Json());
  const Targets targets = listed.empty() ? Targets() : listed.get<Targets>();
  const double usual_rank = config.at("r").get<double>();
  const double usual_alpha = config.value("lora_alpha", 8.0);
  YETO_ASSIGN(const double rank, expert_value(config, "rank_pattern", targets, usual_rank));
  YETO_ASSIGN(const double alpha, expert_value(config, "alpha_pattern", targets, usual_alpha));
  if (targets.empty()) {
    return 0U;
  }
  const Targets leaves = leaves_of(targets);
  if (leaves != Targets{"gate_up_proj", "down_proj"} && leaves != Targets{"up_proj", "down_proj"}) {
    return cannot_train("whose target_parameters are not the two weights of the experts");
  }
  YETO_TRY(check_form(config));
  if (rank < 1 || rank > UINT16_MAX) {
    return cannot_train(strf("whose experts have rank {}", rank));
  }
  const double share = std::pow(rank / usual_rank, config.value("use_rslora", false) ? 0.5 : 1.0);
  if (std::abs(alpha - usual_alpha * share) > 1e-6 * alpha) {
    return cannot_train("whose experts have another scale (alpha / r) than its other layers");
  }
  return static_cast<std::uint64_t>(rank);
}

// Whether the field of patterns doubles the value of gate_up_proj if `doubles`, and changes no
// other.
bool has_peft_pattern(const Json& config, const char* field, double usual, bool doubles) {
  const Json patterns = config.value(field, Json());
  bool is_doubled = false;
  for (const auto& entry : patterns.items()) {
    const bool is_fused = entry.key().ends_with("gate_up_proj");
    if (std::abs(entry.value().get<double>() - usual * (is_fused ? 2 : 1)) > 1e-6 * usual) {
      return false;
    }
    is_doubled |= is_fused;
  }
  return is_doubled == doubles;
}

std::string checked_peft_targets(const Json& config) {
  const Json listed = config.value("target_parameters", Json());
  std::string out;
  bool doubles = false;
  for (const std::string& target : listed.empty() ? Targets() : listed.get<Targets>()) {
    const std::string leaf = target.substr(target.rfind('.') + 1);
    const bool is_router = ("." + target).ends_with(".gate.weight");
    if ((!is_router && leaf != "gate_up_proj" && leaf != "down_proj") ||
        target.find_first_of("0123456789") != target.npos) {
      return "";
    }
    doubles |= leaf == "gate_up_proj";
    out += is_router ? ",gate" : ",experts." + leaf;
  }
  const bool fits =
      !out.empty() && check_form(config) && !(doubles && config.value("use_rslora", false)) &&
      has_peft_pattern(config, "rank_pattern", config.at("r").get<double>(), doubles) &&
      has_peft_pattern(config, "alpha_pattern", config.value("lora_alpha", 8.0), doubles);
  return fits ? out.substr(1) : "";
}

}  // namespace

std::string peft_expert_targets(std::string_view config_json) {
  try {
    return checked_peft_targets(parse_json(config_json));
  } catch (const Json::exception&) {
    return "";  // expert_rank_of reports it.
  }
}

Result<std::uint64_t> expert_rank_of(std::string_view config_json) {
  try {
    return checked_rank(parse_json(config_json));
  } catch (const Json::exception& problem) {
    return fail(ErrorCode::kModel,
                strf("the adapter's configuration is invalid: {}", problem.what()));
  }
}

}  // namespace yeto::lineage
