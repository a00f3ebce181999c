// SPDX-License-Identifier: Apache-2.0
// BatchPlanner divides the global batch of a gradient round among the islands, so that their pushes
// arrive together, and decides how much each may train while the new weights are on their way.
// Amounts are samples: packed sequences, or images. Times are those of the syncer's clock.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "yeto/base/clock.h"

namespace yeto::sync {

// An island that can be asked in a round.
struct Candidate {
  std::uint32_t seat = 0;
  std::uint64_t micro_batch = 1;
  std::optional<Nanos> micro_batch_time;
  double fixed_share = 1;  // Of that time, that a smaller micro-batch takes too.
  bool is_out_of_rows = false;
  std::uint64_t held = 0;     // Samples of a fixed batch that an earlier pull gave it.
  bool is_uploading = false;  // A push that came too late is still on its way.
};

// An island that can train rows of a late one.
struct Helper {
  Candidate candidate;
  std::optional<Nanos> busy_until;  // When its present quota should arrive, if it has one.
};

struct Quota {
  std::uint64_t samples = 0;  // To push in this round.
  std::uint64_t ahead = 0;    // To train after that push, before the new weights have arrived.
  bool is_awaited = true;     // False: it will probably be late, and the batch is full without it.
  bool is_probe = false;      // Other islands have the same rows; its push is only timed.
  Nanos arrival = 0;          // When the push is expected.
};

// An island that is too slow for a part of a fixed batch.
struct LeftOut {
  std::string cause;  // "compute", "link", or "late" if no measurement explains it.
  Nanos since = 0;
};

struct BatchPlan {
  std::map<std::uint32_t, Quota> quotas;  // By seat. An island without one is not asked.
  std::optional<Nanos> duration;          // Until the last awaited push; unknown at first.
  bool is_batch_too_small = false;        // Fewer than two micro-batches for each island.
  bool is_round_trip_too_slow = false;    // Islands wait, because half a batch is stale already.
  Nanos slack = 0;  // A push may be this much later than expected in a healthy fleet.
  std::map<std::uint32_t, LeftOut> left_out;
};

struct BatchRequest {
  std::uint64_t round = 0;
  std::uint64_t batch = 0;
  std::uint64_t late = 0;  // Samples of late pushes that join this round.
  bool allows_stale = true;
  bool awaits_all = false;
  bool is_fixed = false;    // The quotas add up to exactly the batch, and all are awaited.
  bool has_probes = false;  // Islands that a fixed batch leaves out get probes beside it.
};

// Deals the samples in turn, as static shards deal the rows. Nothing is trained ahead.
BatchPlan plan_in_turn(const BatchRequest& request, std::span<const Candidate> candidates);

class BatchPlanner {
 public:
  // Plans a round that is launched now.
  BatchPlan plan(const BatchRequest& request, std::span<const Candidate> candidates, Nanos now);
  // Divides `samples` among `most` of the helpers, and returns the parts of those that are not
  // busy.
  std::map<std::uint32_t, Quota> plan_backups(std::span<const Helper> helpers,
                                              std::uint64_t samples, std::size_t most, Nanos now);

  // The island offers its push for `round`, which took `encoding` to copy and encode.
  void offered(std::uint32_t seat, std::uint64_t round, Nanos encoding, Nanos now);
  // That push has arrived and was checked.
  void received(std::uint32_t seat, Nanos now);
  // The new weights are ready; the optimizer began at `closed`.
  void published(Nanos closed, Nanos now);
  void broadcast_took(std::uint32_t seat, Nanos time);
  // A push that was counted on went into its step, or did not. After repeated failures, ever more
  // rounds fill their batch without the island.
  void delivered(std::uint32_t seat, bool is_merged);
  // The island will not deliver its part of a fixed batch.
  void failed(std::uint32_t seat);
  // A fixed batch did not wait for this late island. It gets no quota until a push of it arrives.
  void missed(std::uint32_t seat);
  // A push of the plan arrived so much later than expected, or earlier if it is negative.
  void arrived(Nanos delay);
  void forget(std::uint32_t seat) { islands_.erase(seat); }

  // The median island's time from a push to the new weights.
  std::optional<Nanos> round_trip() const;

 private:
  struct Island {
    std::optional<Nanos> encoding;  // These three are moving averages.
    std::optional<Nanos> upload;
    std::optional<Nanos> download;
    Nanos offered_at = 0;
    std::uint64_t open_round = 0;  // Whose pull it has not answered, or 0.
    bool is_awaited = false;       // Some round has waited for that answer.
    std::uint64_t permitted = 0;   // What it may have trained already; no quota is smaller.
    Nanos done_at = 0;             // When it can offer that.
    std::uint64_t ahead = 0;
    Nanos ahead_time = 0;
    std::uint32_t backoff = 0;  // Rounds that will not count on it after its next failure.
    std::uint32_t backoff_left = 0;
    bool has_missed = false;
    std::optional<Nanos> left_out_since;
    std::optional<Nanos> probed_at;
    std::optional<Nanos> probe_took;

    bool is_reliable() const { return !is_awaited && !has_missed && backoff_left == 0; }
    void measure(std::optional<Nanos>& average, Nanos value) const;
  };
  struct Slot;

  std::vector<Slot> make_slots(std::span<const Candidate> candidates, const BatchRequest& request,
                               Nanos now);
  static void plan_probes(std::vector<Slot>& slots, BatchPlan& plan);
  static void find_slow_links(std::vector<Slot>& slots, const BatchRequest& request);
  static Nanos deal(std::vector<Slot>& slots, std::uint64_t samples);
  static void deal_around_late_islands(std::vector<Slot>& slots, std::uint64_t samples, Nanos now);
  bool allow_ahead(std::vector<Slot>& slots, std::uint64_t batch) const;

  std::map<std::uint32_t, Island> islands_;
  Nanos launched_ = 0;
  Nanos planned_end_ = 0;
  std::optional<Nanos> publishing_;  // From the planned end of a round to its new weights.
  std::optional<Nanos> deviation_;   // Of arrivals from their expected times; a moving average.
};

}  // namespace yeto::sync
