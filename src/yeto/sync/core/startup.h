// SPDX-License-Identifier: Apache-2.0
// Startup: waits until enough islands have joined, or have reconnected after a restart.
#pragma once

#include <optional>
#include <set>
#include <string>

#include "yeto/sync/core/ending.h"
#include "yeto/sync/core/fixed_roster.h"

namespace yeto::sync {

class Startup {
 public:
  struct Readiness {
    std::string obstacle;       // Why the exchange cannot start, or empty.
    std::uint32_t islands = 0;  // Those that are connected and live.
    bool has_trained = false;   // The run has made a step.
    bool is_faster_without_missing = false;
  };

  // `quorum` is that of a round.
  Startup(const CoreOptions& options, std::uint32_t quorum, const Outbox& out, const Ending& ending,
          const FixedRoster& fixed_roster)
      : options_(options),
        quorum_(options.start_quorum != 0 ? options.start_quorum : quorum),
        out_(out),
        ending_(ending),
        fixed_roster_(fixed_roster) {}

  // The island took part when the checkpoint was made.
  void await(Seat seat) { awaited_.insert(seat); }
  void on_join(Seat seat);
  void try_start(const Readiness& ready);

  bool is_over() const { return started_at_.has_value(); }
  // Why training has not started, in words.
  const std::string& obstacle() const { return obstacle_; }
  std::optional<Nanos> first_join_at() const { return first_join_at_; }
  std::size_t awaited_count() const { return awaited_.size(); }
  // Islands of the previous term are missing, and still have time to reconnect.
  bool awaits_reconnects() const {
    return !awaited_.empty() && out_.now() < out_.began_at() + restart_patience(options_);
  }
  // The first round still waits for islands that have joined but do not train yet.
  bool is_recent() const { return out_.now() < started_at_.value_or(0) + kFirstRoundPatience; }

 private:
  std::string find_obstacle(const Readiness& ready) const;

  const CoreOptions& options_;
  const std::uint32_t quorum_;
  const Outbox& out_;
  const Ending& ending_;
  const FixedRoster& fixed_roster_;
  std::set<Seat> awaited_;
  std::optional<Nanos> first_join_at_;
  std::optional<Nanos> started_at_;
  std::string obstacle_;
};

}  // namespace yeto::sync
