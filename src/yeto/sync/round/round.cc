// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/round/round.h"

#include <algorithm>
#include <cmath>

#include "yeto/base/format.h"
#include "yeto/base/result.h"

namespace yeto::sync {

void Duties::set(std::uint32_t seat, Duty duty) {
  const auto [at, added] = by_seat_.try_emplace(seat, duty);
  if (!added) {
    --counts_[static_cast<std::size_t>(at->second)];
    at->second = duty;
  }
  ++counts_[static_cast<std::size_t>(duty)];
}

bool Duties::is(std::uint32_t seat, Duty duty) const {
  const auto at = by_seat_.find(seat);
  return at != by_seat_.end() && at->second == duty;
}

std::uint32_t quorum_of(const RoundOptions& options, std::uint32_t captured) {
  const std::uint32_t members = std::max(options.learners, captured);
  if (options.quorum_all) {
    return members;
  }
  if (options.quorum != 0) {
    return options.quorum;
  }
  return members <= 2 ? members : (3 * members + 3) / 4;
}

std::optional<Nanos> pace_of(std::vector<Nanos> step_times, std::uint32_t quorum) {
  if (step_times.empty() || step_times.size() < quorum) {
    return std::nullopt;
  }
  const auto kth =
      step_times.begin() + static_cast<std::ptrdiff_t>(std::max<std::uint32_t>(quorum, 1) - 1);
  std::nth_element(step_times.begin(), kth, step_times.end());
  return *kth;
}

Nanos pace_of_most_steps(std::vector<Nanos> step_times) {
  std::ranges::sort(step_times);
  const auto speed = [](Nanos time) { return 1 / seconds(std::max<Nanos>(time, 1)); };
  double spare = 0;
  for (const Nanos time : step_times) {
    spare += speed(time) / 4;
  }
  while ((spare -= speed(step_times.back())) >= 0) {
    step_times.pop_back();
  }
  return step_times.back();
}

std::optional<Nanos> grace_of(const RoundOptions& options, std::optional<Nanos> pace,
                              Nanos to_quorum, Nanos sync) {
  if (!pace) {
    return std::nullopt;
  }
  const double room = kGraceTau * seconds(*pace) - seconds(to_quorum) - seconds(sync);
  const Nanos grace = from_seconds(std::max(0.0, kGraceGamma * room));
  return options.grace_cap ? std::min(grace, *options.grace_cap) : grace;
}

Nanos launch_interval(const RoundOptions& options, std::optional<Nanos> pace,
                      std::uint32_t fragments) {
  const Nanos paced =
      pace ? static_cast<Nanos>(options.sync_interval_steps) * *pace / static_cast<Nanos>(fragments)
           : 0;
  return std::max(options.min_round, paced);
}

double slow_link_limit_s(double interval_s, double best_link_s) {
  constexpr double kTolerance = 1.5;
  return std::max(kTolerance * std::max(interval_s, best_link_s), seconds(kShortestDelay));
}

double late_factor(std::uint64_t lag, double merge_alpha, bool blended) {
  const auto power = static_cast<double>(lag);
  const double decay = std::pow(0.5, power);
  // Under raw references the share α of an earlier push stays in the next delta of its island.
  return blended || lag == 0 ? decay : std::min(decay, 1.0 - std::pow(merge_alpha, power));
}

std::uint64_t steps_to_capture(const RoundOptions& options, std::uint32_t fragments) {
  return std::max<std::uint64_t>(1, options.sync_interval_steps / fragments);
}

namespace {

struct Clocks {
  std::optional<Nanos> pace;
  Nanos sync = 0;
  Nanos now = 0;
};

Decision after_timeout(const Attempt& attempt, Nanos now) {
  const std::uint32_t accepted = attempt.count(Duty::kAccepted);
  if (attempt.sweep && accepted > 0) {
    return {Decision::Kind::kClose, now,
            strf("round timeout in the last sweep, {} missing", attempt.open()), true};
  }
  return {Decision::Kind::kAskAgain, now,
          strf("round timeout with {} accepted, {} missing", accepted, attempt.open())};
}

// Quorum reached, members outstanding: the grace window decides.
Decision in_grace(const RoundOptions& options, const Attempt& attempt, Windows& windows,
                  const Clocks& clocks) {
  const auto& [pace, sync, now] = clocks;
  if (windows.grace_end == 0) {
    const auto grace = grace_of(options, pace, windows.quorum_at - attempt.launched, sync);
    if (!grace) {
      return {Decision::Kind::kWait, attempt.asked + options.round_timeout,
              "step times unknown: waiting for all live members"};
    }
    YETO_CHECK(*grace <= from_seconds(kGraceGamma * kGraceTau * seconds(*pace)),
               "grace is never longer than γ·τ·ξ");
    windows.grace_end = windows.quorum_at + *grace;
  }
  if (now >= windows.grace_end) {
    return {Decision::Kind::kClose, now,
            strf("grace of {:.3f} s ended, {} missing",
                 seconds(windows.grace_end - windows.quorum_at), attempt.open())};
  }
  return {Decision::Kind::kWait, windows.grace_end, "quorum reached, in grace"};
}

// A fixed roster: nobody is left out, so a lost member is waited for like a slow one.
Decision judge_for_all(const RoundOptions& options, const Attempt& attempt, Windows& windows,
                       Nanos now) {
  const std::uint32_t missing = attempt.open() + attempt.count(Duty::kGone);
  if (missing == 0) {
    windows.quorum_at = windows.quorum_at == 0 ? now : windows.quorum_at;
    return attempt.count(Duty::kAccepted) == 0
               ? Decision{Decision::Kind::kAbandon, now, "every seat answered, nothing to merge"}
               : Decision{Decision::Kind::kClose, now, "every seat answered"};
  }
  if (now >= attempt.asked + options.round_timeout) {
    return {Decision::Kind::kAskAgain, now,
            strf("round timeout, {} seats have not answered", missing)};
  }
  return {Decision::Kind::kWait, attempt.asked + options.round_timeout,
          strf("{} of {} seats have not answered", missing, attempt.duties.size())};
}

}  // namespace

std::uint32_t needed_pushes(const RoundOptions& options, const Attempt& attempt) {
  const std::uint32_t possible = attempt.count(Duty::kAccepted) + attempt.open();
  const std::uint32_t wanted =
      attempt.sweep || options.all_answer || attempt.needs_whole_batch
          ? possible
          : quorum_of(options, static_cast<std::uint32_t>(attempt.duties.size()));
  return std::max<std::uint32_t>(1, std::min(wanted, possible));
}

namespace {

Decision judge(const RoundOptions& options, const Attempt& attempt, Windows& windows,
               const Clocks& clocks) {
  const Nanos now = clocks.now;
  if (options.all_answer) {
    return judge_for_all(options, attempt, windows, now);
  }
  const std::uint32_t accepted = attempt.count(Duty::kAccepted);
  if (attempt.open() == 0 && (accepted > 0 || attempt.count(Duty::kTrailing) == 0)) {
    if (accepted == 0) {
      return {Decision::Kind::kAbandon, now, "nothing accepted and nobody outstanding"};
    }
    if (windows.quorum_at == 0) {
      windows.quorum_at = now;
    }
    return {Decision::Kind::kClose, now, "all live members answered"};
  }
  const std::uint32_t needed = needed_pushes(options, attempt);
  if (accepted > 0 && attempt.overdue_at != 0 && now >= attempt.overdue_at) {
    return {Decision::Kind::kClose, now, strf("overdue, {} missing", attempt.open()), true};
  }
  if (accepted >= needed) {
    if (windows.quorum_at == 0) {
      windows.quorum_at = now;
    }
    const Decision grace = in_grace(options, attempt, windows, clocks);
    if (grace.kind != Decision::Kind::kWait || now < attempt.asked + options.round_timeout) {
      return grace;
    }
    return {Decision::Kind::kClose, now, "round timeout after quorum"};
  }
  if (now >= attempt.asked + options.round_timeout) {
    return after_timeout(attempt, now);
  }
  return {Decision::Kind::kWait, attempt.asked + options.round_timeout,
          strf("{} of {} pushes", accepted, needed)};
}

}  // namespace

bool wants_pace(const RoundOptions& options, const Attempt& attempt) {
  return !options.all_answer && attempt.open() > 0 && attempt.grace_end == 0 &&
         attempt.count(Duty::kAccepted) >= needed_pushes(options, attempt);
}

std::optional<Nanos> look_again_at(const RoundOptions& options, const Attempt& attempt,
                                   std::optional<Nanos> pace, Nanos sync, Nanos now) {
  Windows windows = attempt;
  const Decision decision = judge(options, attempt, windows, {pace, sync, now});
  return decision.kind == Decision::Kind::kWait ? std::optional(decision.until) : std::nullopt;
}

Decision decide(const RoundOptions& options, Attempt& attempt, std::optional<Nanos> pace,
                Nanos sync, Nanos now) {
  Decision decision = judge(options, attempt, attempt, {pace, sync, now});
  if (decision.gives_up) {
    for (const auto& [seat, duty] : attempt.duties) {
      if (duty == Duty::kOutstanding || duty == Duty::kReceiving) {
        attempt.duties.set(seat, Duty::kGone);
      }
    }
  }
  return decision;
}

std::string objection_to(const Attempt& attempt, const PushClaim& claim) {
  const auto duty = attempt.duties.find(claim.seat);
  if (duty == attempt.duties.end()) {
    return strf("round {} did not capture seat {}", claim.round, claim.seat);
  }
  if (claim.fragment != attempt.fragment) {
    return strf("round {} merges fragment {}, not {}", claim.round, attempt.fragment,
                claim.fragment);
  }
  if (claim.base_version != attempt.base_version) {
    return strf("base version {} where {} was asked", claim.base_version, attempt.base_version);
  }
  if (claim.attempt != attempt.attempt + claim.backup) {
    return strf("attempt {} of round {} is not open", claim.attempt, claim.round);
  }
  // A member that was given up may still answer while the attempt is open.
  if (duty->second != Duty::kOutstanding && duty->second != Duty::kGone) {
    return strf("seat {} has answered round {} already", claim.seat, claim.round);
  }
  return {};
}

bool NormWatch::outlier(double norm) const {
  if (last_.size() < 8) {
    return false;
  }
  std::vector<double> sorted = last_;
  const auto middle = sorted.begin() + static_cast<std::ptrdiff_t>(sorted.size() / 2);
  std::nth_element(sorted.begin(), middle, sorted.end());
  return norm > 1e4 * *middle;
}

void NormWatch::add(double norm) {
  if (norm == 0.0 || !std::isfinite(norm)) {
    return;
  }
  if (last_.size() == 32) {
    last_.erase(last_.begin());
  }
  last_.push_back(norm);
}

}  // namespace yeto::sync
