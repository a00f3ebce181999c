// SPDX-License-Identifier: Apache-2.0
// Which islands are slow, and what that means for the end of the run. slow_turns.cc has the turns.
#include "yeto/sync/core/slow_islands.h"

#include <algorithm>

namespace yeto::sync {
namespace {

constexpr Nanos kReviewEvery = 100 * kMillisecond;
// An island returns below this share of the limits, so that it does not go back and forth.
constexpr double kRecovered = 0.8;
// The first steps include the warm-up.
constexpr std::uint64_t kStepsToJudge = 8;
// An island may stretch the interval by this factor, and may always take twice as long for a step.
constexpr double kStretch = 1.5;
constexpr double kSlowestSteps = 2;

Nanos scaled(Nanos time, double factor) { return from_seconds(factor * seconds(time)); }

}  // namespace

void SlowIslands::on_join(const Admission& admission) {
  const Member& member = *roster_.find(admission.seat);
  if (!admission.same_process) {
    links_.erase(member.seat);
  }
  if (!admission.resumed) {
    work_[member.seat] = {count_tokens(member)};
  } else if (const auto island = islands_.find(member.seat); island != islands_.end()) {
    ask(member, island->second);
  }
}

// ---- measuring

// A very small transfer is mostly latency, so it counts as a fragment of the average size.
double SlowIslands::part_of_update(std::uint64_t bytes, CodecId codec) const {
  const auto whole = static_cast<double>(transfer_bytes(codec, model_.layout->values()));
  return std::max(static_cast<double>(bytes) / whole, 1.0 / model_.fragments());
}

void SlowIslands::on_upload(const Upload& upload) {
  links_[upload.seat].add_upload(upload.offered_at, out_.now(),
                                 part_of_update(upload.offer.bytes, model_.push_codec));
}

void SlowIslands::on_broadcast(const BroadcastTransfer& transfer) {
  if (transfer.patch == 0) {  // A patch also waits for the island's model to load.
    links_[transfer.seat].add_download(transfer.began, out_.now(),
                                       part_of_update(transfer.bytes, model_.broadcast_codec));
  }
}

// ---- who is slow

bool SlowIslands::is_in_rounds(const Member& member) const {
  return !member.takes_turns && roster_.live(member, out_.now(), false);
}

void SlowIslands::advance(std::optional<Nanos> pace, const NextMerge& next) {
  // Whoever sets a quorum, or drops late pushes, decides for themselves whom a round waits for.
  const bool is_automatic = rounds_.quorum == 0 && !rounds_.quorum_all && options_.max_lag > 0;
  // The final sync of an early stop may be the first to show that a link is slow.
  const bool is_reviewed = ending_.stage() == Ending::Stage::kTraining ||
                           (ending_.stage() == Ending::Stage::kSweeping && ending_.is_requested());
  if (is_automatic && pace && is_reviewed && out_.now() >= reviewed_at_ + kReviewEvery) {
    reviewed_at_ = out_.now();
    review(*pace);
  }
  if (islands_.empty() || ending_.is_past_training()) {
    return;
  }
  for (auto at = islands_.begin(); at != islands_.end();) {
    auto& [seat, island] = *at++;  // give_turn() may erase it.
    give_turn(*roster_.find(seat), island, next);
  }
}

// The best link sets the limit, so that at least one island stays in the rounds.
std::optional<SlowIslands::Limits> SlowIslands::limits(Nanos pace) const {
  std::vector<Nanos> links;
  for (const auto& [seat, link] : links_) {
    const Member& member = *roster_.find(seat);
    if (is_in_rounds(member) && !member.limit && member.mean_step_time && link.has_uploaded()) {
      links.push_back(link.estimate());
    }
  }
  if (links.empty()) {
    return std::nullopt;
  }
  const Nanos best_link = std::ranges::min(links);
  const Nanos interval = model_.fragments() * launch_interval(rounds_, pace, model_.fragments());
  // After each of its steps, an island answers only the rounds that are open. It needs two steps
  // for one fragment: it takes the broadcast after the first, and pushes after the second.
  const double answered = kStretch * std::min(1.0 * options_.pipeline / model_.fragments(), 0.5);
  const Nanos step = scaled(pace, std::max(rounds_.sync_interval_steps * answered, kSlowestSteps));
  return Limits{from_seconds(slow_link_limit_s(seconds(interval), seconds(best_link))),
                std::max({step, best_link, kShortestDelay})};
}

const char* SlowIslands::cause_of(const Member& member, const Limits& limits,
                                  Nanos uploading_for) const {
  const auto link = links_.find(member.seat);
  if ((link != links_.end() && link->second.lower_bound() > limits.link) ||
      uploading_for > std::max(limits.link, options_.lease)) {
    return "link";
  }
  const Nanos step = std::min(member.step_time, member.mean_step_time).value_or(0);
  return Roster::steps_since_join(member) >= kStepsToJudge && step > limits.step ? "compute" : "";
}

void SlowIslands::review(Nanos pace) {
  link_time_ = 0;
  const std::optional<Limits> most = limits(pace);
  if (!most) {
    return;
  }
  std::map<Seat, Nanos> uploading_for;
  pushes_.for_each_incoming([&](const IncomingPush& push) {
    const Nanos began = std::max(push.offered_at, links_[push.seat].uploaded_at());
    uploading_for[push.seat] = std::max(uploading_for[push.seat], out_.now() - began);
  });
  const Limits recovered{scaled(most->link, kRecovered), scaled(most->step, kRecovered)};
  for (auto& [seat, member] : roster_.members()) {
    if (member.takes_turns) {
      Island& island = islands_.at(seat);
      island.has_recovered = island.turns_merged >= model_.fragments() && !member.limit &&
                             *cause_of(member, recovered, uploading_for[seat]) == '\0';
    } else if (is_in_rounds(member) && broadcaster_.queue().complete(seat)) {
      const char* const cause = cause_of(member, *most, uploading_for[seat]);
      if (*cause != '\0') {
        begin_turns(member, cause);
      } else if (const Nanos time = links_[seat].lower_bound(); time >= kShortestDelay) {
        link_time_ = std::max(link_time_, time);
      }
    }
  }
}

const char* SlowIslands::cause(Seat seat) const {
  const auto island = islands_.find(seat);
  return island == islands_.end() ? "" : island->second.cause;
}

// ---- the end of the run

bool SlowIslands::do_most_of_the_work() const {
  constexpr double kMost = 0.55;  // Not a half, which is what one of two equal islands has.
  double share = 0;
  for (const auto& [seat, island] : islands_) {
    share += island.share;
  }
  const auto in_rounds = [this](const auto& entry) { return is_in_rounds(entry.second); };
  return share > kMost || std::ranges::none_of(roster_.members(), in_rounds);
}

// Its work is awaited if it is most of the run's, or if nobody else can train its rows.
bool SlowIslands::is_awaited(const Member& member) const {
  const bool keeps_rows = !options_.data_leases ||
                          (member.rows_wanted != 0 && !rows_.leases().held_by(member.seat).empty());
  return do_most_of_the_work() || (keeps_rows && !ending_.is_requested());
}

bool SlowIslands::is_work_awaited() const {
  return std::ranges::any_of(islands_, [this](const auto& entry) {
    const Member& member = *roster_.find(entry.first);
    return member.drained.size() < model_.fragments() && roster_.live(member, out_.now(), false) &&
           (member.limit || !rows_.is_sweep_for_rows()) && is_awaited(member) &&
           out_.now() < entry.second.progress_at + rounds_.round_timeout;
  });
}

std::uint64_t SlowIslands::unmerged_tokens(Seat seat) const {
  const Work& work = work_.at(seat);
  const std::uint64_t trained = roster_.find(seat)->tokens - work.start.own;
  std::uint64_t merged = work.merged.size() < model_.fragments() ? 0 : trained;
  for (const auto& [fragment, tokens] : work.merged) {
    merged = std::min(merged, tokens);
  }
  return trained - merged;
}

std::uint64_t SlowIslands::unmerged_tokens() const {
  std::uint64_t sum = lost_tokens_;
  for (const auto& [seat, island] : islands_) {
    sum += unmerged_tokens(seat);
  }
  return sum;
}

}  // namespace yeto::sync
