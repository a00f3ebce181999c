// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/launch/length_limit.h"

#include "yeto/base/format.h"
#include "yeto/config/conditions.h"
#include "yeto/data/build/sequence_length.h"

namespace yeto::fleet::ops {
namespace {

bool follows_data(const FlagValues& flags, FlagName name) {
  const config::Setting* const setting = flags.find(name);
  return setting != nullptr && setting->origin == "default" && !config::is_rl(flags);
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
  const std::int64_t wanted = data.seq_len.value_or(0);
  std::int64_t fitting = data::kDefaultSeqLen;
  // If even that does not fit, the length is not the cause.
  if (!follows_data(flags, "seq-len") || wanted <= fitting || fits(wanted) || !fits(fitting)) {
    return std::nullopt;
  }
  for (std::int64_t too_long = wanted; too_long - fitting > kStep;) {
    const std::int64_t middle = fitting + ((too_long - fitting) / kStep + 1) / 2 * kStep;
    (fits(middle) ? fitting : too_long) = middle;
  }
  return LowerLength{
      fitting, strf("--seq-len {0}: the data needs {1}, but this is the longest that fits {2}; to "
                    "repeat this run on other machines, pass --seq-len {0}",
                    fitting, wanted, flags.has("gpu") ? "these machines" : "an allowed fleet")};
}

}  // namespace yeto::fleet::ops
