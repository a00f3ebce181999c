// SPDX-License-Identifier: Apache-2.0
// Evaluates capabilities.def, the table of what can be trained. Pure functions.
#pragma once

#include <map>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/config/flags.h"

namespace yeto::config {

// What is known besides the flags: "model.KEY", "@device" (a kind in fleet/catalogue/device.cc),
// "@capability" (CUDA's compute capability) and "@ranks" (of the whole island). rules.cc derives
// further "@" facts from the flags, unless they are given here. An unknown fact breaks no rule.
using Facts = std::map<std::string, std::string, std::less<>>;

// `when` and `needs` hold conditions separated by spaces, each with alternatives separated by "|":
//   x, !x          the flag or fact x has a value other than false or 0, or the opposite
//   x=a,b  x!=a,b  all items of its comma-separated value are among these, or none is
//   x<=y, x/y      x is at most y, or divides y; both may be sums of products
// In `what` and `hint`, {x} is the value of x. Of the broken condition, {name} is the flag, {flag}
// the flag with its value, and {limit} the value of y. {trainer} names the trainer.
struct Rule {
  std::string_view of;         // The groups that it belongs to, separated by spaces.
  std::string_view when = {};  // It applies if all of these hold.
  std::string_view needs;
  std::string_view what = {};  // By default, the trainer does not support the flag or the model.
  std::string_view hint = {};  // A trainer's rule needs none: see trainer_choice.h.
  ErrorCode code = ErrorCode::kConflict;
};
std::span<const Rule> rule_table();

// One error for each broken condition of these groups, which are separated by spaces.
std::vector<FlagError> broken_rules(std::string_view groups, const FlagValues& flags,
                                    const Facts& facts = {}, std::string_view trainer = {});

// The value of a flag of `yeto launch`, or its default if it has none.
std::string value_or_default(const FlagValues& flags, FlagName name);

// The LoRA rank of each expert, if the model has any, that --lora-expert-r stands for; 0 is none.
int expert_rank(const FlagValues& flags);

// The server that --rollout-engine stands for on this kind of device.
std::string rollout_engine(std::string_view flag, std::string_view device);

}  // namespace yeto::config
