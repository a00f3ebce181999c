// SPDX-License-Identifier: Apache-2.0
// Roster: who belongs to the run, and what each member is allowed now.
// Not thread-safe; owned by sync/core. Times are monotonic nanoseconds given by the caller.
//
// A member is live while its lease holds and it makes progress: its local step advanced within the
// stall limit, or it says that it loads, evaluates or saves. A closed socket suspends at once; the
// lease's end loses.
#pragma once

#include <algorithm>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#include "yeto/base/clock.h"
#include "yeto/wire/messages.h"

namespace yeto::sync {

struct RosterOptions {
  std::string run_id;
  Nanos lease = 5 * kSecond;
  Nanos stall_floor = 60 * kSecond;    // stall limit = max(this, 10 step times)
  bool lockstep = false;               // members wait for each other; only a lease ends that
  std::vector<std::uint32_t> fixed{};  // not empty: only these seats belong to the run
};

// From this rate on, sending the whole weights takes about as long as compressing them.
inline constexpr std::uint64_t kFastLinkKbit = 500'000;

struct Member {
  std::uint32_t seat = 0;
  std::uint64_t incarnation = 0;
  wire::SessionToken session{};
  std::optional<std::uint64_t> conn;  // nothing: the socket is closed
  Nanos lease_until = 0;
  Nanos deadline = 0;  // its entry among the roster's deadlines; 0: none
  Nanos heard_at = 0;  // newest frame
  bool lost = false;   // the lease ended
  bool left = false;   // it said LEAVE
  bool done = false;   // it acknowledged the final values
  std::string gone_reason;
  std::string device;
  wire::Profile profile;
  bool is_local = false;  // It has connected from the syncer's machine.

  wire::Phase phase = wire::Phase::kLoad;
  std::uint64_t local_step = 0;
  std::uint64_t step_at_join = 0;
  Nanos progress_at = 0;
  std::optional<Nanos> step_time;            // newest report; nothing: unknown
  std::optional<Nanos> mean_step_time;       // of about eight reports; rounds are paced by it
  double fixed_share = 1;                    // newest report; see wire::Scaling
  std::uint64_t tokens = 0;                  // highest cumulative count of the seat
  std::optional<std::uint64_t> beat_tokens;  // of the newest heartbeat on this connection
  bool limit = false;                        // it reached its own limit
  std::set<std::uint32_t> drained;           // fragments it has nothing new for since LIMIT
  std::uint64_t rows_wanted = 0;             // data leases: asked for, and nothing was left
  bool takes_turns = false;  // It is too slow for the rounds; see core/slow_islands.h.

  // Of the process: another one of the seat starts without them.
  std::uint64_t micro_batch = 0;  // From its RECIPE, if it pushes gradients.
  std::uint32_t bad_in_a_row = 0;
  std::uint64_t quarantined_until_round = 0;
  std::uint64_t expected = 0;  // rounds that captured it
  std::uint64_t responded = 0;
  std::uint64_t pushes = 0;
  std::uint64_t merged = 0;
  std::uint64_t carried = 0;  // came late and waited for the next round
  std::uint64_t dropped = 0;
  std::uint64_t bytes_pushed = 0;
  std::uint64_t bytes_received = 0;

  // Ranks the islands' links. A link that was not measured counts as 100 Mbit/s.
  std::uint64_t link_rank() const {
    return profile.uplink_kbit != 0 ? std::min(profile.uplink_kbit, kFastLinkKbit)
           : is_local               ? kFastLinkKbit + 1
                                    : kFastLinkKbit / 5;
  }
  bool has_fast_link() const { return link_rank() >= kFastLinkKbit; }
  bool present() const { return !lost && !left; }
  // It has said on this connection that it has not begun to train.
  bool is_loading() const { return beat_tokens && phase == wire::Phase::kLoad; }
};

using LiveTest = std::function<bool(const Member&)>;

// Admitted. `replaced` is the connection that this one takes the place of.
struct Admission {
  std::uint32_t seat = 0;
  bool resumed = false;       // same process and session: nothing to overwrite
  bool same_process = false;  // the process that held the seat last in this life of the syncer
  bool first = false;         // the seat was not here before in this life of the syncer
  std::optional<std::uint64_t> replaced;
};
using AdmissionResult = std::variant<Admission, wire::Refused>;

class Roster {
 public:
  explicit Roster(RosterOptions options) : options_(std::move(options)) {}

  // What the run demands of each learner; set by the first one admitted, or by a restored run.
  struct Demands {
    wire::Digest32 layout{};
    std::uint64_t values = 0;
    std::vector<wire::ContractPair> contract;
    std::vector<std::array<std::uint8_t, 8>> tensors;  // empty: layout not known in detail yet
    bool takes_next_contract = false;                  // Its checkpoint had none.
  };
  void demand(Demands demands) { demands_ = std::move(demands); }
  void forget_demands() { demands_.reset(); }
  const std::optional<Demands>& demands() const { return demands_; }

  bool belongs(std::uint32_t seat) const;
  // Decides on a learner's HELLO and, if it is admitted, makes or renews the member.
  AdmissionResult admit(const wire::Hello& hello, std::uint64_t conn, bool proof_ok,
                        const wire::SessionToken& fresh, Nanos now);
  // A seat of an earlier life of the syncer: known, absent, with its token count.
  void restore(std::uint32_t seat, std::uint64_t tokens);

  void heard(std::uint64_t conn, Nanos now);
  void beat(std::uint64_t conn, const wire::LearnerBeat& beat, Nanos now);
  // The socket closed: the seat is suspended until its lease ends.
  std::optional<std::uint32_t> disconnect(std::uint64_t conn);
  void forget_conn(std::uint32_t seat);
  void leave(std::uint32_t seat, std::string reason);
  // What it waited for has come.
  void progressed(Member& member, Nanos now);
  // It reached its own limit after this many steps and tokens.
  void reach_limit(Member& member, const wire::Limit& limit);
  // It has got something to train after all.
  void leave_limit(Member& member, Nanos now);
  // It acknowledged the final values.
  void set_done(std::uint32_t seat);
  // Seats whose lease ended since the last call.
  std::vector<std::uint32_t> expire(Nanos now);

  Member* find(std::uint32_t seat);
  const Member* find(std::uint32_t seat) const;
  Member* by_conn(std::uint64_t conn);
  const std::map<std::uint32_t, Member>& members() const { return members_; }
  std::map<std::uint32_t, Member>& members() { return members_; }

  // Lease valid, neither lost nor left, and not stale.
  bool live(const Member& member, Nanos now, bool owes_push) const;
  // No step within the stall limit although it trains. `owes_push`: a round waits for it.
  bool stale(const Member& member, Nanos now, bool owes_push) const;
  // From this many steps since its join on a round may ask a member.
  void set_steps_to_capture(std::uint64_t steps) { steps_to_capture_ = steps; }
  // Steps since this process joined.
  static std::uint64_t steps_since_join(const Member& member);
  std::uint64_t run_tokens() const;
  std::uint32_t present_count() const;
  // Some members have yet to take the final weights, and each of them has reached its own limit.
  bool all_reached_limit() const;
  Nanos next_deadline() const;  // of any lease or stall limit
  // Raised whenever a member may have become live or ceased to be, goes by another phase, or has
  // made the steps to be captured: what was found about members holds until then. A lease or stall
  // limit is seen by expire().
  std::uint64_t changes() const { return changes_; }
  // The core has changed something of a member that decides whether rounds ask it.
  void changed();
  // Raised by each of these, and when a member's mean step time is another.
  std::uint64_t news() const { return news_; }

 private:
  std::optional<wire::Refused> objection(const wire::Hello& hello, bool proof_ok, Nanos now) const;
  std::optional<wire::Refused> seat_objection(const wire::Hello& hello, Nanos now) const;
  std::optional<wire::Refused> layout_objection(const wire::Hello& hello) const;
  std::optional<std::uint32_t> free_seat() const;
  Nanos stall_limit(const Member& member) const;
  Nanos deadline_of(const Member& member, Nanos now) const;
  void set_deadline(Member& member, Nanos now);

  RosterOptions options_;
  std::optional<Demands> demands_;
  std::map<std::uint32_t, Member> members_;
  std::map<std::uint64_t, std::uint32_t> seat_of_conn_;
  std::uint64_t steps_to_capture_ = 1;
  std::uint64_t changes_ = 1;
  std::uint64_t news_ = 1;
  // When a lease or stall limit of a member ends next, all members by that time.
  std::set<std::pair<Nanos, std::uint32_t>> deadlines_;
};

// The first contract item that differs, in words; empty if none does.
std::string contract_difference(const std::vector<wire::ContractPair>& run,
                                const std::vector<wire::ContractPair>& learner);

}  // namespace yeto::sync
