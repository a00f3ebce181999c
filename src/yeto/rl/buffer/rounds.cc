// SPDX-License-Identifier: Apache-2.0
#include "yeto/rl/buffer/rounds.h"

#include <algorithm>
#include <utility>

namespace yeto::rl {

Rounds::Rounds(const RoundRules& rules, const Cut& cut, std::function<void(const Origin&)> on_fate)
    : rules_(rules),
      on_fate_(std::move(on_fate)),
      version_(cut.version),
      next_position_(cut.next_position),
      open_(cut.open_positions.begin(), cut.open_positions.end()),
      ledger_(cut.ledger),
      retired_episodes_(cut.episodes) {}

void Rounds::receive(Group group, Origin origin) {
  Waiting waiting;
  std::uint32_t rewarded = 0;
  for (const Episode& episode : group.episodes) {
    if (!episode.reward) {
      continue;
    }
    ++rewarded;
    waiting.reward += (*episode.reward - waiting.reward) / rewarded;
    for (const Sample& sample : episode.samples) {
      for (const VersionSpan& span : sample.versions) {
        waiting.version_oldest = std::min<std::uint64_t>(waiting.version_oldest, span.version);
        waiting.version_newest = std::max<std::uint64_t>(waiting.version_newest, span.version);
      }
    }
  }
  if (!find_defect(group).empty()) {
    waiting.rejection = &Ledger::invalid;
    for (Episode& episode : group.episodes) {
      episode.reward.reset();
    }
  } else if (rewarded < std::max(rules_.min_rewarded_episodes, 1U)) {
    waiting.rejection = &Ledger::failed;
  } else if (rules_.replace_without_variance && !has_variance(group, rules_.filter_metric)) {
    waiting.rejection = &Ledger::filtered;
  }
  const std::uint64_t position = group.position;
  waiting.group = std::move(group);
  waiting.origin = std::move(origin);
  waiting_.emplace(position, std::move(waiting));
  ++ledger_.received;
  ++ledger_.waiting;
  if (position % rules_.seats != next_position_ % rules_.seats ||
      (position < next_position_ && !open_.contains(position))) {
    close(position);
  }
}

void Rounds::receive_invalid(const Origin& origin) {
  ++ledger_.received;
  ++ledger_.invalid;
  retired_episodes_.lost += rules_.episodes_per_group;
  on_fate_(origin);
}

void Rounds::plan(std::uint32_t rounds, std::optional<std::uint64_t> first) {
  rules_.rounds = rounds;
  if (!first) {
    return;
  }
  while (!waiting_.empty()) {
    discard_duplicate(waiting_.begin()->first);
  }
  for (auto& [position, rejected] : std::exchange(rejected_, {})) {
    retire(std::move(rejected));
  }
  open_.clear();
  undrawn_.clear();
  next_position_ = *first;
}

void Rounds::settle() {
  for (bool changed = true; changed;) {
    for (; open_.size() < window(); next_position_ += rules_.seats) {
      open_.insert(next_position_);
    }
    const std::size_t open_before = open_.size();
    replace_undrawn_positions();
    for (const std::uint64_t position : lowest_open(window())) {
      judge(position);
    }
    changed = open_.size() != open_before || discard_groups_from_the_future();
  }
}

// An undrawn position keeps its place in a round, as its group without variance would have. The
// round then learns the same from fewer tokens. At least half of a round is drawn.
void Rounds::replace_undrawn_positions() {
  const bool keeps_places = rules_.retry_stale && !rules_.replace_without_variance;
  const std::size_t undrawn_max = keeps_places ? rules_.groups_per_round / 2 : 0;
  std::size_t rank = 0;
  std::size_t undrawn_in_round = 0;
  for (const std::uint64_t position : lowest_open(window())) {
    if (undrawn_.contains(position) && ++undrawn_in_round > undrawn_max) {
      close(position);
    } else if (++rank % rules_.groups_per_round == 0) {
      undrawn_in_round = 0;
    }
  }
}

// Afterwards the position is closed, has no group, or its first group is good and not too old.
void Rounds::judge(std::uint64_t position) {
  while (waiting_.contains(position)) {
    Waiting& waiting = waiting_.lower_bound(position)->second;
    if (undrawn_.contains(position) || is_rejected(waiting.group)) {
      discard_duplicate(position);
      continue;
    }
    Fate fate = waiting.rejection;
    // A run that ended for lack of variance gets another chance when it is resumed.
    if (fate == &Ledger::filtered && !waiting.origin.predates_start) {
      ++filtered_in_a_row_;
      filtered_reward_sum_ += waiting.reward;
    } else if (fate == nullptr && !std::exchange(waiting.judged, true)) {
      filtered_in_a_row_ = 0;
      filtered_reward_sum_ = 0;
    }
    if (fate == nullptr && waiting.version_oldest + rules_.max_policy_age >= version_) {
      return;
    }
    fate = fate == nullptr ? &Ledger::stale : fate;
    waiting.rejection = fate;
    rejected_.emplace(position, decide_first_group(position, fate));
    if (fate != &Ledger::stale || !rules_.retry_stale) {
      close(position);
    }
  }
}

// After a rollback, groups of later versions wait until the trainer is there again. One that would
// block the next round is generated again instead. That takes a round whose composition changed.
bool Rounds::discard_groups_from_the_future() {
  const std::vector<std::uint64_t> positions = lowest_open(candidates());
  std::size_t usable = positions.size();
  bool discarded = false;
  for (const std::uint64_t position : positions) {
    const Waiting* const waiting = first_group(position);
    if (waiting == nullptr || waiting->version_newest <= version_) {
      continue;
    }
    if (usable > rules_.groups_per_round) {
      --usable;
    } else {
      retire(decide_first_group(position, &Ledger::stale));
      discarded = true;
    }
  }
  return discarded;
}

std::optional<Round> Rounds::take() {
  settle();
  std::vector<std::uint64_t> positions = ready(candidates());
  std::vector<std::uint64_t> undrawn = lowest_open(candidates());
  std::erase_if(undrawn, [&](std::uint64_t position) { return !undrawn_.contains(position); });
  const std::size_t size = rules_.groups_per_round - undrawn.size();
  if (positions.size() < size) {
    return std::nullopt;
  }
  // Where there is a choice, the groups that would become stale first are trained first.
  std::ranges::sort(positions, {}, [&](std::uint64_t position) {
    return std::pair(waiting_.lower_bound(position)->second.version_oldest, position);
  });
  positions.resize(size);
  std::ranges::sort(positions);
  Round round;
  for (const std::uint64_t position : positions) {
    round.trained.push_back(retire(decide_first_group(position, &Ledger::trained)));
    close(position);
  }
  for (const std::uint64_t position : undrawn) {
    close(position);
  }
  ++version_;
  filtered_in_a_row_ = 0;
  filtered_reward_sum_ = 0;
  const bool is_last = window() == 0;
  while (!rejected_.empty() && (is_last || rejected_.begin()->first <= positions.back())) {
    round.rejected.push_back(retire(std::move(rejected_.extract(rejected_.begin()).mapped())));
  }
  return round;
}

std::vector<Slot> Rounds::missing() const {
  std::vector<Slot> slots;
  const std::vector<std::uint64_t> positions = lowest_open(window());
  for (std::size_t rank = 0; rank < positions.size(); ++rank) {
    if (!waiting_.contains(positions[rank]) && !undrawn_.contains(positions[rank])) {
      // A position's rank only falls, so it is trained at this version or earlier.
      const auto due = static_cast<std::uint32_t>(version_ + rank / rules_.groups_per_round);
      slots.push_back({positions[rank], 0, due - std::min(due, rules_.max_policy_age)});
    }
  }
  return slots;
}

Cut Rounds::cut() const {
  Ledger ledger = ledger_;
  ledger.received -= std::exchange(ledger.waiting, 0) + rejected_.size();
  std::set<std::uint64_t> open = open_;
  for (const auto& [position, rejected] : rejected_) {
    --(ledger.*rejected.rejection);
    open.insert(position);
  }
  return {rules_.seat, rules_.seats, version_,         next_position_, {open.begin(), open.end()},
          ledger,      {},           retired_episodes_};
}

Outcomes Rounds::episodes() const {
  Outcomes all = retired_episodes_;
  for (const auto* const groups : {&waiting_, &rejected_}) {
    for (const auto& [position, waiting] : *groups) {
      all += outcomes_of(waiting.group);
    }
  }
  return all;
}

std::optional<double> Rounds::filtered_reward() const {
  if (filtered_in_a_row_ == 0) {
    return std::nullopt;
  }
  return filtered_reward_sum_ / static_cast<double>(filtered_in_a_row_);
}

std::size_t Rounds::window() const {
  const std::uint32_t last = rules_.rounds.value_or(UINT32_MAX);
  const std::size_t rounds_left = last - std::min(last, version_);
  return std::min(rounds_left, std::size_t{rules_.max_policy_age} + 1) * rules_.groups_per_round;
}

std::size_t Rounds::candidates() const {
  return rules_.retry_stale ? std::min<std::size_t>(window(), rules_.groups_per_round) : window();
}

std::vector<std::uint64_t> Rounds::lowest_open(std::size_t count) const {
  std::vector<std::uint64_t> positions(std::min(count, open_.size()));
  std::copy_n(open_.begin(), positions.size(), positions.begin());
  return positions;
}

const Rounds::Waiting* Rounds::first_group(std::uint64_t position) const {
  const auto found = waiting_.lower_bound(position);
  return found != waiting_.end() && found->first == position ? &found->second : nullptr;
}

std::vector<std::uint64_t> Rounds::ready(std::size_t among) const {
  std::vector<std::uint64_t> positions = lowest_open(among);
  std::erase_if(positions, [&](std::uint64_t position) {
    const Waiting* const waiting = first_group(position);
    return waiting == nullptr || !waiting->judged || waiting->version_newest > version_;
  });
  return positions;
}

Rounds::Waiting Rounds::decide_first_group(std::uint64_t position, Fate fate) {
  auto node = waiting_.extract(waiting_.lower_bound(position));
  --ledger_.waiting;
  ++(ledger_.*fate);
  return std::move(node.mapped());
}

Group Rounds::retire(Waiting decided) {
  retired_episodes_ += outcomes_of(decided.group);
  on_fate_(decided.origin);
  return std::move(decided.group);
}

// A restarted worker may upload a group again.
bool Rounds::is_rejected(const Group& group) const {
  const auto [begin, end] = rejected_.equal_range(group.position);
  return std::any_of(begin, end, [&](const auto& entry) { return entry.second.group == group; });
}

// Its episodes are copies or continuations of those that are counted.
void Rounds::discard_duplicate(std::uint64_t position) {
  on_fate_(decide_first_group(position, &Ledger::duplicate).origin);
}

void Rounds::close(std::uint64_t position) {
  open_.erase(position);
  while (waiting_.contains(position)) {
    discard_duplicate(position);
  }
}

}  // namespace yeto::rl
