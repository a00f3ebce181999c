// SPDX-License-Identifier: Apache-2.0
// The attempts to deliver a run's result: kPending ⇄ kInFlight → kDelivered or kGivenUp.
#pragma once

#include "yeto/fleet/run/core_types.h"

namespace yeto::fleet {

class DeliveryLifecycle {
 public:
  enum class State { kPending, kInFlight, kDelivered, kGivenUp };

  explicit DeliveryLifecycle(const CoreConfig& config);

  bool is(State state) const { return state_ == state; }
  bool is_due(Nanos now) const { return is(State::kPending) && now >= next_try_; }
  const std::string& place() const { return place_; }  // Empty until it is delivered.
  const std::string& error() const { return error_; }  // Of the last attempt.

  void begin_attempt();
  void end_attempt(const event::Delivered& answer, Nanos now);

 private:
  int max_tries_;
  Nanos max_outage_;  // An unreachable destination is tried this long, also beyond max_tries_.
  State state_ = State::kPending;
  int tries_ = 0;
  Nanos next_try_ = 0;
  std::optional<Nanos> failing_since_;
  std::string place_;
  std::string error_;
};

}  // namespace yeto::fleet
