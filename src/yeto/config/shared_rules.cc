// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/shared_rules.h"

#include <utility>

#include "yeto/base/format.h"
#include "yeto/config/best_metric.h"
#include "yeto/config/conditions.h"
#include "yeto/config/hints.h"
#include "yeto/config/rules.h"

namespace yeto::config {

FlagError error_at(ErrorCode code, const FlagValues& values, FlagName flag, std::string what,
                   std::string hint) {
  FlagError error;
  error.code = code;
  error.flag = strf("--{}", flag);
  error.value = values.text(flag);
  error.length = error.value.size();
  error.what = std::move(what);
  if (!hint.empty()) {
    error.hints.push_back(std::move(hint));
  }
  return error;
}

std::vector<FlagError> merge_conflicts(const FlagValues& values) {
  std::vector<FlagError> out;
  const auto reject = [&](FlagName flag, std::string what, const char* why, const char* hint) {
    out.push_back(error_at(ErrorCode::kConflict, values, flag, std::move(what), hint));
    out.back().why = why;
  };
  const std::string quorum = values.text("quorum", "auto");
  if (values.on("lockstep") && quorum != "all" && quorum != "auto") {
    reject("quorum", strf("--lockstep and --quorum {} exclude each other", quorum),
           "in lockstep every merge waits for every island",
           "remove --quorum, or use --quorum all");
  }
  const FlagName batch =
      values.given("batch-examples") ? FlagName("batch-examples") : FlagName("global-batch-size");
  for (const FlagName flag : FlagNames{"global-batch-size", "grad-accum", "batch-tokens"}) {
    if (std::string_view(flag) != std::string_view(batch) && values.given(batch) &&
        values.given(flag) && values.text(flag) != "auto") {
      reject(flag, strf("--{} and --{} exclude each other", batch, flag),
             "both set the size of an optimizer step", "remove one of them");
    }
  }
  const std::string outer = values.text("outer");
  if (outer == "direct" && values.has("outer-lr")) {
    reject("outer-lr", "--outer direct and --outer-lr exclude each other",
           "direct applies the merged delta unscaled", "remove --outer-lr, or use --outer sgd");
  }
  if (outer != "nesterov" && values.has("outer-momentum")) {
    reject("outer-momentum", strf("--outer {} and --outer-momentum exclude each other", outer),
           "only nesterov uses momentum", "add --outer nesterov, or remove --outer-momentum");
  }
  return out;
}

bool uses_tls(const FlagValues& values) {
  return values.has("tls-cert") || values.has("tls-key") || values.has("tls-ca");
}

std::vector<FlagError> tls_conflicts(const FlagValues& values) {
  std::vector<FlagError> out;
  if (!uses_tls(values)) {
    return out;
  }
  for (const FlagName flag : FlagNames{"tls-cert", "tls-key", "tls-ca"}) {
    if (!values.has(flag)) {
      out.push_back(error_at(ErrorCode::kUsage, values, flag, strf("--{} is missing", flag),
                             "TLS needs --tls-cert, --tls-key and --tls-ca together"));
    }
  }
  for (const FlagName flag : FlagNames{"token-file", "insecure"}) {
    if (values.has(flag) && values.text(flag) != "false") {
      out.push_back(error_at(ErrorCode::kConflict, values, flag,
                             strf("--{} and --tls-cert exclude each other", flag),
                             strf("with TLS, certificates identify the peers: remove --{}", flag)));
    }
  }
  return out;
}

std::vector<FlagError> kind_conflicts(Verb verb, const FlagValues& values) {
  const JobKind& kind = kind_of(values);
  std::vector<FlagError> out = broken_rules("kind", values);
  for (const FlagSpec& spec : flag_table()) {
    // A learner that is started by hand has always accepted flags of RL beside those of SFT.
    const bool is_tolerated =
        verb == kLearner &&
        (kind.bit == kRl ? !spec.is_foreign_to(kind) : (spec.kinds & ~kDiffusionRl) == kRl);
    if ((spec.verbs & verb) == 0 || (spec.kinds & kind.bit) != 0 || !values.given(spec.name) ||
        spec.selects_kind() || is_tolerated || serves_best_metric(spec, values)) {
      continue;
    }
    const std::string name = values.typed_name(spec.name), value = values.text(spec.name);
    const std::string hint = hint_for_kind(kind, spec.name);
    // RL of a diffusion model has both selections already.
    if (spec.is_foreign_to(kind) && kind.bit != kDiffusionRl) {
      const std::string needed = selection_of(spec.kinds);
      out.push_back(error_at(ErrorCode::kConflict, {}, spec.name,
                             strf("--{} needs {}", name, needed),
                             hint.empty() ? strf("add {}, or remove it", needed) : hint));
      break;  // The rest are most likely the same mistake.
    }
    // A launch passes the defaults of SFT on to every learner.
    if (kind.bit == kRl || spec.is_foreign_to(kind) ||
        (value != "false" && check_value(spec, spec.preset) != value)) {
      out.push_back(error_at(ErrorCode::kConflict, {}, spec.name,
                             strf("--{} does not apply to {}", name, kind.title),
                             hint.empty() ? "remove it" : hint));
    }
  }
  return out;
}

bool is_colocated(const FlagValues& values) {
  return !values.has("rl-rollout-fleet") && values.integer("rl-rollout-gpus") == 0;
}

int max_policy_age(const FlagValues& values, bool colocated, bool has_importance_sampling) {
  constexpr int kAutomaticAge = 2;
  if (values.text("rl-max-policy-age", "auto") != "auto") {
    return static_cast<int>(values.integer("rl-max-policy-age"));
  }
  // Above age 0, timing decides which version generates a token.
  const bool is_exact = values.on("deterministic") || values.text("rl-sync-mode") == "strict";
  const bool carries_over = has_importance_sampling && !is_exact;
  return colocated && !carries_over ? 0 : kAutomaticAge;
}

}  // namespace yeto::config
