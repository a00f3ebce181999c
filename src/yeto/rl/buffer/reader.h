// SPDX-License-Identifier: Apache-2.0
// The trainer's end of the sample buffer. A poll reads heartbeats and new segments, hands out slots
// through the control object, and removes the segments that a durable cut covers.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "yeto/rl/buffer/formats.h"
#include "yeto/rl/buffer/keys.h"
#include "yeto/rl/buffer/poller.h"
#include "yeto/rl/buffer/roster.h"
#include "yeto/rl/buffer/rounds.h"

namespace yeto::rl {

struct ReaderSettings {
  RoundRules rules;
  bool keep_segments = false;
  // How long a worker may be silent, and a stored segment unlisted, before slots are handed out
  // again.
  Nanos timeout = 60 * kSecond;
  std::uint64_t nonce = 0;  // Random for each process.
};

class Reader final : public Poller {
 public:
  // Starts from `state` of an earlier `state()`, or from nothing. kDamaged, kRange or kConflict.
  static Result<std::unique_ptr<Reader>> open(const ReaderSettings& settings,
                                              std::optional<ByteView> state);
  Reader(const ReaderSettings& settings, const Cut& cut);

  // The policy that workers are to serve, from the next poll on. kConflict if its version is higher
  // than the number of rounds taken.
  Status announce(Release release);
  // The next round, which now counts as trained.
  std::optional<Round> take();
  void set_undrawn(std::set<std::uint64_t> positions) { rounds_.set_undrawn(std::move(positions)); }
  void set_rounds(std::uint32_t rounds, std::optional<std::uint64_t> first) {
    rounds_.plan(rounds, first);
  }
  Bytes state() const;
  // The trainer will not restart from anything older than this state. kDamaged.
  Status cut_is_durable(ByteView state);

  const Rounds& rounds() const { return rounds_; }
  std::vector<WorkerStatus> workers() const { return roster_.status(); }
  // The share of recent episodes without a reward; nothing until there are enough to judge.
  std::optional<double> failed_share() const;
  const std::string& last_episode_error() const { return last_episode_error_; }
  // Segments that a durable cut covers and that later polls will remove.
  std::size_t segments_to_remove() const { return covered_.size(); }

 private:
  struct Segment {
    SegmentProgress progress;
    bool read = false;
    bool predates_start = false;  // It was stored before this process started.
  };

  void plan(bool lists) override;
  void find_processes(const std::vector<std::string>& keys);
  void read_heartbeats();
  void add_segments(const std::vector<std::string>& keys);
  void read_segments();
  void receive(const std::string& key, const Result<Bytes>& content);
  void count_episodes(const Group& group, std::string_view defect);
  void write_control();
  void remove_covered_segments();

  const ReaderSettings settings_;
  Rounds rounds_;
  Roster roster_;
  std::optional<Incarnation> incarnation_;  // Chosen at the first listing.
  std::optional<Release> release_;
  // By key: those in the store's segments folder. They are forgotten when they are removed.
  std::map<std::string, Segment> segments_;
  std::set<std::string> covered_;
  std::vector<std::string> replaced_keys_;  // Objects of replaced processes in this poll's listing.

  std::optional<Control> written_;
  Nanos written_at_ = 0;
  std::optional<Nanos> last_read_at_;  // When a poll last read everything.
  bool has_listed_ = false;
  std::size_t removals_owed_ = 0;
  Nanos removal_deadline_ = 0;

  std::deque<bool> recent_failures_;  // One per episode.
  std::string last_episode_error_;
};

}  // namespace yeto::rl
