// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/exchange_factory.h"

#include "yeto/sync/core/gradient_rounds.h"
#include "yeto/sync/core/lone_island.h"
#include "yeto/sync/core/weight_rounds.h"

namespace yeto::sync {

ExchangeRules exchange_rules(const CoreOptions& options) {
  const bool fixed = !options.fixed_roster.empty();
  RoundOptions rounds;
  rounds.learners = options.learners;
  rounds.quorum = options.quorum;
  rounds.quorum_all = options.quorum_all || options.lockstep || fixed;
  rounds.all_answer = fixed;
  rounds.sync_interval_steps = merges_weights(options.exchange) ? options.sync_interval_steps : 0;
  rounds.min_round = options.min_round;
  rounds.round_timeout = options.round_timeout;
  rounds.grace_cap = options.grace_cap;
  return {options.merges_in_lockstep(), !trains_alone(options.exchange), rounds};
}

std::unique_ptr<Exchange> make_exchange(const ExchangeArguments& args) {
  if (trains_alone(args.options.exchange)) {
    return std::make_unique<LoneIsland>(args);
  }
  const RoundOptions rounds = exchange_rules(args.options).rounds;
  if (exchanges_gradients(args.options.exchange)) {
    return std::make_unique<GradientRounds>(args, rounds);
  }
  return std::make_unique<WeightRounds>(args, rounds);
}

}  // namespace yeto::sync
