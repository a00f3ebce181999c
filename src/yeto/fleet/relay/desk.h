// SPDX-License-Identifier: Apache-2.0
// Desk: who may ask what of the relay, and the answers. The controller posts which nodes hold the
// seats and takes their heartbeats. Thread-safe.
#pragma once

#include <atomic>
#include <functional>
#include <map>

#include "yeto/base/thread.h"
#include "yeto/fleet/relay/credentials.h"
#include "yeto/fleet/relay/folder_transfer.h"
#include "yeto/net/address.h"

namespace yeto::fleet {

struct Board {
  struct Seat {
    int attempt = 0;
    Slot slot = {};
    bool drain = false;
    bool awaits_cut = false;    // Its newest cut is still on its way from the control store.
    double backup_every_s = 0;  // As in Orders.
    LearnerOrder learner = {};
  };
  std::map<int, Seat> seats;
  std::uint64_t epoch = 0;
  bool over = false;  // who has joined is to leave
  std::string signpost = {};
  bool paused = false;  // The head has no lease, so nodes must try again.
  double limit_s = -1;  // As in Orders.
  // Where nodes reach the syncer, if the head's cloud maps its ports.
  std::optional<net::Address> mapped_syncer = {};
  bool collects_state = false;   // As in Orders. Only then may islands upload a checkpoint.
  std::uint64_t secrets_id = 0;  // As in Orders.
};

class Desk {
 public:
  using SpecOf = std::function<NodeSpec(int seat, const Slot& slot)>;
  Desk(RunPaths paths, const RunRecord& record, SpecOf spec_of);

  // `uris`: those of the peer's certificate. kRefused and kTicket are for good.
  Result<Reply> answer(std::span<const std::string> uris, const Request& request);

  void post(Board board);
  // The newest of each node since the last call.
  std::map<NodePlace, Beat> take_beats();
  // By seat, the bytes of results and saved folders that it has sent and received since the last
  // call.
  static constexpr int kLauncher = -2;
  std::map<int, std::pair<double, double>> take_folder_traffic();
  const std::string& run_id() const { return run_id_; }
  std::uint64_t id() const { return id_; }  // Orders::controller
  // Seats of `yeto join` whose nodes are there.
  std::vector<int> joined() const;
  // The last machine that each of those seats has had, as far as the relay knows.
  std::vector<StoredIsland> joined_islands() const;
  bool down_requested() const { return down_; }
  bool result_is_fetched() const { return result_is_fetched_; }  // By the launching machine.
  Nanos launcher_silence() const { return monotonic_now() - launcher_heard_; }

 private:
  struct Heard {
    int attempt = 0;
    Beat beat = Beat();
    Nanos at = 0;
  };

  Result<Reply> answer_owner(const Request& request);
  Result<Reply> answer_node(NodePlace node, const Request& request) YETO_REQUIRES(mutex_);
  Result<Reply> enrol(NodePlace ticket, const std::string& public_key) YETO_REQUIRES(mutex_);
  Result<Reply> enrol_again(NodePlace node, const std::string& public_key) YETO_REQUIRES(mutex_);
  Result<Reply> admit(NodePlace node, const std::string& public_key,
                      const std::filesystem::path& record) YETO_REQUIRES(mutex_);
  Result<NodePlace> next_place(NodePlace node) const YETO_REQUIRES(mutex_);
  Result<NodePlace> free_seat() const YETO_REQUIRES(mutex_);
  bool holds_seat(NodePlace node) const YETO_REQUIRES(mutex_);
  bool is_taken(int seat) const YETO_REQUIRES(mutex_);
  Result<Reply> spec(NodePlace node, const Request& request) const YETO_REQUIRES(mutex_);
  Result<Reply> beat(NodePlace node, const Beat& beat) YETO_REQUIRES(mutex_);
  Result<Reply> put(NodePlace node, const Request& request) const;
  Result<Reply> transfer(int peer, int seat, SavedFolder::Kind kind, const Request& request)
      YETO_REQUIRES(mutex_);
  Result<Reply> get(const Request& request) const;
  Result<Reply> get_many(const Request& request) const;
  int newest_attempt(int seat) const;

  const RunPaths paths_;
  const std::string run_id_;
  const int slots_, seats_;
  const std::size_t cuts_kept_;
  const std::size_t versions_kept_;
  const std::uint64_t id_;
  const SpecOf spec_of_;
  std::atomic<bool> down_ = false;
  std::atomic<bool> result_is_fetched_ = false;
  std::atomic<Nanos> launcher_heard_ = monotonic_now();
  mutable Mutex mutex_;
  Board board_ YETO_GUARDED_BY(mutex_);
  std::map<NodePlace, Beat> beats_ YETO_GUARDED_BY(mutex_);
  std::map<NodePlace, std::string> masters_ YETO_GUARDED_BY(mutex_);
  // By peer, seat and kind.
  std::map<std::tuple<int, int, SavedFolder::Kind>, FolderServer> transfers_
      YETO_GUARDED_BY(mutex_);
  std::map<int, std::pair<double, double>> folder_traffic_ YETO_GUARDED_BY(mutex_);
  std::map<int, Heard> joined_ YETO_GUARDED_BY(mutex_);  // By seat of `yeto join`.
};

}  // namespace yeto::fleet
