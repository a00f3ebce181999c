// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/launch/length_limit.h"

#include "yeto/base/format.h"
#include "yeto/config/agents.h"
#include "yeto/config/conditions.h"
#include "yeto/data/build/sequence_length.h"

namespace yeto::fleet::ops {
namespace {

bool follows_data(const FlagValues& flags, FlagName name) {
  const config::Setting* const setting = flags.find(name);
  return setting != nullptr && setting->origin == "default" && !config::is_rl(flags);
}

// The least that an agent's automatic --seq-len is lowered to: a limit that was given is kept.
std::int64_t least_for_agent(const FlagValues& flags) {
  const auto part = [&](FlagName flag) {
    return flags.given(flag) ? flags.integer(flag) : data::kSeqLenStep;
  };
  return part("rollout-max-prompt-len") + part("rollout-max-response-len");
}

}  // namespace

FlagValues without_automatic_length(FlagValues flags) {
  for (const FlagName name : FlagNames{"seq-len", "overlong"}) {
    if (follows_data(flags, name)) {
      flags = without_flags(flags, {name});
    }
  }
  return flags;
}

std::optional<LowerLength> lower_length(const FlagValues& flags, const DataSize& data) {
  constexpr std::int64_t kStep = data::kSeqLenStep;
  const auto fits = [&](std::int64_t seq_len) {
    DataSize shorter = data;
    shorter.seq_len = seq_len;
    return has_plan(flags, shorter);
  };
  const bool is_agent =
      config::is_multi_turn(flags) && !flags.given("seq-len") && !flags.has("resume-run");
  const std::int64_t wanted = is_agent ? flags.integer("seq-len") : data.seq_len.value_or(0);
  std::int64_t fitting = is_agent ? least_for_agent(flags) : data::kDefaultSeqLen;
  const bool is_automatic = is_agent || follows_data(flags, "seq-len");
  // If even that does not fit, the length is not the cause.
  if (!is_automatic || wanted <= fitting || fits(wanted) || !fits(fitting)) {
    return std::nullopt;
  }
  for (std::int64_t too_long = wanted; too_long - fitting > kStep;) {
    const std::int64_t middle = fitting + ((too_long - fitting) / kStep + 1) / 2 * kStep;
    (fits(middle) ? fitting : too_long) = middle;
  }
  return LowerLength{fitting,
                     strf("--seq-len {0}: {3} {1}, but this is the longest that fits {2}; to "
                          "repeat this run on other machines, pass --seq-len {0}",
                          fitting, wanted, flags.has("gpu") ? "these machines" : "an allowed fleet",
                          is_agent ? "an agent's limits allow" : "the data needs")};
}

}  // namespace yeto::fleet::ops
