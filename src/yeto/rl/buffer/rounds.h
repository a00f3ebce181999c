// SPDX-License-Identifier: Apache-2.0
// Which positions are needed, what becomes of each group, and which groups form the next round.
// It knows no store and no worker. Not thread-safe.
//
// A position is open until one of its groups is trained or the position is skipped. The window is
// the lowest open positions: one round of them for the next round and for each round that the age
// bound allows ahead of it. Only they are generated, which is the back-pressure.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "yeto/rl/buffer/formats.h"
#include "yeto/rl/buffer/group.h"

namespace yeto::rl {

struct RoundRules {
  std::uint32_t groups_per_round = 1;
  std::uint32_t max_policy_age = 0;
  // True: a round is the lowest open positions, however long they take, and a stale one is
  // generated again. False: it is the groups that are there, and a stale position is skipped.
  bool retry_stale = true;
  bool replace_without_variance = false;
  std::uint32_t min_rewarded_episodes = 1;
  std::optional<std::uint32_t> rounds;  // Of the whole run, if that is known.
  std::uint32_t seat = 0;               // It begins with the positions p with p % seats == seat.
  std::uint32_t seats = 1;
  std::uint32_t episodes_per_group = 1;  // What is lost with a group that cannot be read.
  std::string filter_metric = {};        // For `has_variance`.
};

// Where a group is stored.
struct Origin {
  std::string segment;
  std::uint32_t index = 0;
  bool predates_start = false;  // It was stored before this process started.
};

// Both lists are in ascending position.
struct Round {
  std::vector<Group> trained;
  // The groups that were filtered, stale, failed or defective, up to the last trained position.
  // Together with the trained ones they are a fair sample of the policy.
  std::vector<Group> rejected;
};

class Rounds {
 public:
  // `on_fate` is called once for each received group, when a cut no longer needs it.
  Rounds(const RoundRules& rules, const Cut& cut, std::function<void(const Origin&)> on_fate);

  void receive(Group group, Origin origin);
  // Counts a group that must never be trained. Its position stays open.
  void receive_invalid(const Origin& origin);
  // Judges the groups in the window, and opens new positions in place of skipped ones.
  void settle();
  // The next round, if it is complete. The version then rises by one.
  std::optional<Round> take();
  // Nothing is generated for these positions. For open ones, the set must not change.
  void set_undrawn(std::set<std::uint64_t> positions) { undrawn_ = std::move(positions); }
  // Changes the limit of rounds. With `first`, it gives up all open positions and their groups, and
  // continues there, which may be among another trainer's positions.
  void plan(std::uint32_t rounds, std::optional<std::uint64_t> first);
  // The lowest position that has not been in the window.
  std::uint64_t next_position() const { return next_position_; }

  // The positions of the window that have no group, in ascending order and without tickets.
  std::vector<Slot> missing() const;
  // Groups in the window that can be trained now.
  std::size_t ready_groups() const { return ready(window()).size(); }
  // Everything but the segments.
  Cut cut() const;

  // Rounds taken so far.
  std::uint32_t version() const { return version_; }
  const Ledger& ledger() const { return ledger_; }
  // Of all received groups but the duplicates.
  Outcomes episodes() const;
  // Groups without variance since the last one that was trained or had variance; their mean reward.
  std::uint64_t filtered_in_a_row() const { return filtered_in_a_row_; }
  std::optional<double> filtered_reward() const;

 private:
  using Fate = std::uint64_t Ledger::*;
  struct Waiting {
    Group group;
    Origin origin;
    Fate rejection = nullptr;  // The fate that keeps it out of the rounds, if any.
    double reward = 0;         // The mean of its rewarded episodes.
    std::uint64_t version_oldest = UINT32_MAX;
    std::uint64_t version_newest = 0;
    bool judged = false;
  };

  std::size_t window() const;
  // How many of the lowest open positions may go into the next round.
  std::size_t candidates() const;
  std::vector<std::uint64_t> lowest_open(std::size_t count) const;
  const Waiting* first_group(std::uint64_t position) const;
  std::vector<std::uint64_t> ready(std::size_t among) const;
  void replace_undrawn_positions();
  void judge(std::uint64_t position);
  bool discard_groups_from_the_future();
  Waiting decide_first_group(std::uint64_t position, Fate fate);
  Group retire(Waiting decided);
  bool is_rejected(const Group& group) const;
  void discard_duplicate(std::uint64_t position);
  void close(std::uint64_t position);

  RoundRules rules_;
  const std::function<void(const Origin&)> on_fate_;
  std::uint32_t version_;
  std::uint64_t next_position_;
  std::set<std::uint64_t> open_;
  // By position, in order of arrival. After a rollback it also holds positions beyond the window:
  // at most those that were generated since the cut.
  std::multimap<std::uint64_t, Waiting> waiting_;
  // By position: rejected groups that no round has counted yet. To a cut they are still waiting,
  // so a restarted trainer counts them in the same round.
  std::multimap<std::uint64_t, Waiting> rejected_;
  std::set<std::uint64_t> undrawn_;
  Ledger ledger_;
  Outcomes retired_episodes_;
  std::uint64_t filtered_in_a_row_ = 0;
  double filtered_reward_sum_ = 0;
};

}  // namespace yeto::rl
