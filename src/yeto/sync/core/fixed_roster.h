// SPDX-License-Identifier: Apache-2.0
// FixedRoster: with --fixed-roster, exactly the named islands answer every round. One that is lost
// pauses the run until it is back, and the recover timeout ends the run.
#pragma once

#include <map>
#include <optional>
#include <string>

#include "yeto/sync/core/events.h"
#include "yeto/sync/session/roster.h"

namespace yeto::sync {

class FixedRoster {
 public:
  FixedRoster(const CoreOptions& options, const Roster& roster)
      : options_(options), roster_(roster) {}

  // Until a new run has begun, its islands may take any time to join.
  void watch(const LiveTest& is_live, bool has_begun, Nanos now);
  void stop_waiting() { pause_.reset(); }
  // Whom the run waits for, in words.
  const std::optional<std::string>& pause() const { return pause_; }
  // Why the run has to end. It stays even if the islands return.
  const std::optional<std::string>& failure() const { return failure_; }

 private:
  std::map<Seat, std::string> missing_seats(const LiveTest& is_live) const;

  const CoreOptions& options_;
  const Roster& roster_;
  std::map<Seat, Nanos> missing_since_;
  std::optional<std::string> pause_;
  std::optional<std::string> failure_;
};

}  // namespace yeto::sync
