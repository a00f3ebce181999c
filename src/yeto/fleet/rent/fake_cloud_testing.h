// SPDX-License-Identifier: Apache-2.0
// FakeCloud: a provider in virtual time that fails, lies and takes machines back, by a seed. It
// keeps the truth about machines and dollars, with which tests compare the journal.
#pragma once

#include <algorithm>
#include <map>
#include <set>

#include "yeto/base/format.h"
#include "yeto/base/rng.h"
#include "yeto/fleet/rent/rentals.h"

namespace yeto::fleet {

struct CloudFaults {
  // Chances of each call.
  double fails_before = 0, fails_after = 0, rate_limited = 0, sold_out = 0;
  double doubles = 0, never_boots = 0, unfit = 0, ignores_terminate = 0, lies = 0;
  double price_factor = 1;           // billed against quoted
  Nanos list_lag = 0;                // until a new machine is listed
  std::map<int, Nanos> queue = {};   // by seat: how long each of its jobs waits
  std::set<std::string> empty = {};  // clouds without stock
  std::string rate_words = "slow down";
  bool locked_out = false;                   // the credentials have expired
  std::optional<Presence> failed_boot = {};  // new machines' boot scripts fail, and leave them so
  Nanos source_build = 0;                    // how long each machine compiles Yeto
};

struct FakeMachine {
  Machine machine;
  MachineName name;
  Nanos made = 0;
  bool boots = true, unfit = false, twin = false;
  std::optional<Nanos> booted = {}, ended = {};
  std::set<int> dead_nodes = {};
  std::optional<int> exit = {};
  bool boot_fails = false;
  bool is_up(Nanos now) const { return !ended && booted && now >= *booted; }
};

class FakeCloud {
 public:
  explicit FakeCloud(std::uint64_t seed) : rng_(seed) {}

  Answer serve(const Call& call, double quoted_usd_h, Nanos now) {
    calls += 1;
    if (faults.locked_out || chance(faults.rate_limited)) {
      return faults.locked_out ? error(ErrorCode::kPermission)
                               : error(ErrorCode::kRateLimited, faults.rate_words);
    }
    if (chance(faults.fails_before)) {
      return error(ErrorCode::kUnreachable);
    }
    const bool lists = call.kind == Call::Kind::kFind || call.kind == Call::Kind::kAudit;
    const Answer answer = call.kind == Call::Kind::kCreate ? create(call.machine, quoted_usd_h, now)
                          : lists                          ? list(call.machine, now)
                                                           : touch(call, now);
    return chance(faults.fails_after) ? error(ErrorCode::kTimeout) : answer;
  }
  double billed_usd(Nanos now) const {
    double out = 0;
    for (const FakeMachine& one : machines) {
      out += usd_of(*one.machine.usd_h, one.ended.value_or(now) - one.made);
    }
    return out;
  }
  std::ptrdiff_t alive() const {
    return std::ranges::count_if(machines, [](const FakeMachine& one) { return !one.ended; });
  }
  bool chance(double of) { return rng_.uniform() < of; }

  CloudFaults faults;
  std::vector<FakeMachine> machines;
  int calls = 0;

 private:
  static Answer error(ErrorCode code, const std::string& what = "says the fake") {
    return {Error{code, what, "", ""}};
  }

  // Never twice within a minute about the same thing: nobody can be right beside a constant liar.
  bool lies(const std::string& about, Nanos now) {
    if (now < honest_until_[about] || !chance(faults.lies)) {
      return false;
    }
    honest_until_[about] = now + 60 * kSecond;
    return true;
  }
  Answer create(Machine machine, double quoted_usd_h, Nanos now) {
    if (faults.empty.contains(machine.slot.cloud) || chance(faults.sold_out)) {
      return error(ErrorCode::kNoCapacity);
    }
    machine.usd_h = quoted_usd_h * faults.price_factor;
    const bool twins = chance(faults.doubles);
    for (int copy = 0; copy < (twins ? 2 : 1); ++copy) {
      machine.id = strf("i-{}", machines.size());
      machines.push_back({machine, MachineName::parse(machine.name).value(), now,
                          !chance(faults.never_boots) && !faults.failed_boot, chance(faults.unfit),
                          twins});
    }
    return {{}, {machine}};
  }
  Answer list(const Machine& like, Nanos now) {
    Answer out;
    for (const FakeMachine& one : machines) {
      if (!one.ended && one.machine.slot.cloud == like.slot.cloud &&
          one.machine.name.starts_with(like.name) && now >= one.made + faults.list_lag) {
        const std::size_t times = !lies("list " + one.machine.id, now) ? 1 : chance(0.5) ? 0 : 2;
        out.machines.insert(out.machines.end(), times, one.machine);
      }
    }
    return out;
  }
  Answer touch(const Call& call, Nanos now) {
    bool there = false;
    for (FakeMachine& one : machines) {
      if (one.ended || one.machine.name != call.machine.name ||
          (!call.machine.id.empty() && one.machine.id != call.machine.id)) {
        continue;
      }
      there = true;
      const Nanos runs_from = one.made + faults.queue[one.name.seat];
      if (call.kind == Call::Kind::kObserve && now < runs_from) {
        return {.presence = Presence::kQueued, .queue_reason = "PENDING (Priority)"};
      }
      if (call.kind == Call::Kind::kObserve && !one.boots && faults.failed_boot) {
        one.ended = is_gone(*faults.failed_boot) ? std::optional(now) : std::nullopt;
        return {{}, {}, *faults.failed_boot, "pip: not found"};
      }
      if (call.kind == Call::Kind::kObserve && one.boot_fails) {
        return {{}, {}, Presence::kIdle, "Killed"};
      }
      if (call.check_source_build && faults.source_build > 0) {
        return {.presence = Presence::kUp, .builds_from_source = true};
      }
      if (call.kind == Call::Kind::kStart && one.boots && !one.booted) {
        one.booted = std::max(now, runs_from) + faults.source_build +
                     static_cast<Nanos>(30 + rng_.below(90)) * kSecond;
      } else if (call.kind == Call::Kind::kTerminate && !chance(faults.ignores_terminate)) {
        one.ended = now;
      }
    }
    return {{}, {}, there != lies(call.machine.name, now) ? Presence::kUp : Presence::kGone};
  }

  Rng rng_;
  std::map<std::string, Nanos> honest_until_;
};

}  // namespace yeto::fleet
