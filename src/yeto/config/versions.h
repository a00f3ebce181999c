// SPDX-License-Identifier: Apache-2.0
// What the flags say about the versions of a run. Pure.
#pragma once

#include "yeto/config/flags.h"

namespace yeto::config {

inline bool saves_versions(const FlagValues& flags) {
  return flags.number("save-steps") > 0 || flags.number("save-epochs") > 0;
}

inline int default_versions_kept(bool is_full_tuning) { return is_full_tuning ? 3 : 100; }

inline std::size_t versions_kept(const FlagValues& flags) {
  return static_cast<std::size_t>(
      flags.integer("save-total-limit", default_versions_kept(flags.text("tuning") == "full")));
}

// Which weights are the run's result.
enum class DeliveryRule { kLast, kBest, kBestIfLastIsWorse };

inline DeliveryRule delivery_rule(const FlagValues& flags) {
  if (flags.has("load-best-model-at-end")) {
    return flags.on("load-best-model-at-end") ? DeliveryRule::kBest : DeliveryRule::kLast;
  }
  if (flags.integer("keep-best", 1) == 0) {
    return DeliveryRule::kLast;
  }
  return flags.text("early-stop", "off") != "off" ? DeliveryRule::kBest
                                                  : DeliveryRule::kBestIfLastIsWorse;
}

}  // namespace yeto::config
