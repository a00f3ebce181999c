// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/shared_rules.h"

#include <utility>

#include "yeto/base/format.h"

namespace yeto::config {

FlagError error_at(ErrorCode code, const FlagValues& values, std::string_view flag,
                   std::string what, std::string hint) {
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
  const auto reject = [&](const char* flag, std::string what, const char* why, const char* hint) {
    out.push_back(error_at(ErrorCode::kConflict, values, flag, std::move(what), hint));
    out.back().why = why;
  };
  const std::string quorum = values.text("quorum", "auto");
  if (values.on("lockstep") && quorum != "all" && quorum != "auto") {
    reject("quorum", strf("--lockstep and --quorum {} exclude each other", quorum),
           "in lockstep every merge waits for every island",
           "remove --quorum, or use --quorum all");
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
  for (const char* flag : {"tls-cert", "tls-key", "tls-ca"}) {
    if (!values.has(flag)) {
      out.push_back(error_at(ErrorCode::kUsage, values, flag, strf("--{} is missing", flag),
                             "TLS needs --tls-cert, --tls-key and --tls-ca together"));
    }
  }
  for (const char* flag : {"token-file", "insecure"}) {
    if (values.has(flag) && values.text(flag) != "false") {
      out.push_back(error_at(ErrorCode::kConflict, values, flag,
                             strf("--{} and --tls-cert exclude each other", flag),
                             strf("with TLS, certificates identify the peers: remove --{}", flag)));
    }
  }
  return out;
}

}  // namespace yeto::config
