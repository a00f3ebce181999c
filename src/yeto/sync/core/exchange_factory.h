// SPDX-License-Identifier: Apache-2.0
// The only place in sync/core that looks at --exchange.
#pragma once

#include <memory>

#include "yeto/sync/core/exchange.h"

namespace yeto::sync {

// What the parts outside of an exchange have to know about it.
struct ExchangeRules {
  bool lockstep = false;             // Islands stop at fixed steps, and wait for the merge.
  bool needs_initial_values = true;  // Otherwise they come with the island's first state.
  RoundOptions rounds;
};

ExchangeRules exchange_rules(const CoreOptions& options);
std::unique_ptr<Exchange> make_exchange(const ExchangeArguments& args);

}  // namespace yeto::sync
