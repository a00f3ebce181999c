// SPDX-License-Identifier: Apache-2.0
// Finds flags that were given but have no effect, from FlagSpec::kinds and FlagSpec::only_with.
//
// The latter holds conditions separated by spaces, all of which must hold. A condition has
// alternatives separated by "|":
//   flag            the flag has a value other than false or 0
//   !flag           the opposite
//   flag=value, flag!=value
//   @fact           a property of the fleet; see fleet/spec/conflicts.h
// An alternative about a flag that the command does not have always holds.
#pragma once

#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/exchange_mode.h"
#include "yeto/config/flags.h"

namespace yeto::config {

// The facts that do not hold ("@rented"), each with the reason ("when no machine is rented").
using MissingFacts = std::map<std::string_view, std::string_view>;

// One warning per given flag whose condition fails. Defaults and switches that are turned off get
// none. Facts that are not in `missing` are taken to hold.
std::vector<std::string> ineffective_flags(Verb verb, const FlagValues& values,
                                           const MissingFacts& missing = {});

// What selects these kinds of job, such as "--training-mode rl".
std::string selection_of(unsigned kinds);

inline bool is_rl(const FlagValues& values) { return kind_of(values).bit == kRl; }
inline bool is_diffusion(const FlagValues& values) { return kind_of(values).is_diffusion(); }

// Nothing while --exchange is auto. A launch has resolved that by the time it records the run.
std::optional<ExchangeMode> chosen_exchange(const FlagValues& values);
// Weights unless another is chosen, as in the records of releases without the flag.
ExchangeMode exchange_of(const FlagValues& values);
// Sets --exchange as Yeto's own choice, not the user's.
void set_exchange(FlagValues& values, ExchangeMode mode);
inline bool exchanges_gradients(const FlagValues& values) {
  return exchanges_gradients(exchange_of(values));
}
inline bool trains_alone(const FlagValues& values) { return trains_alone(exchange_of(values)); }
inline bool has_one_optimizer(const FlagValues& values) {
  return has_one_optimizer(exchange_of(values));
}

}  // namespace yeto::config
