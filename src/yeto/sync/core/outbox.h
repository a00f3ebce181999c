// SPDX-License-Identifier: Apache-2.0
// Outbox: collects the actions that one event causes, and numbers their buffers, jobs and
// transfers.
#pragma once

#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include "yeto/sync/core/events.h"

namespace yeto::sync {

class Outbox {
 public:
  explicit Outbox(Nanos now) : began_at_(now), now_(now) {}

  // The time of the event. It never goes back.
  void set_time(Nanos now) { now_ = std::max(now_, now); }
  Nanos now() const { return now_; }
  // When this term of the syncer began.
  Nanos began_at() const { return began_at_; }

  void emit(Action action) { actions_.push_back(std::move(action)); }
  void tape(TapeRecord record) { emit(Tape{std::move(record)}); }
  void free_all(const std::vector<BufferId>& buffers) {
    for (const BufferId buffer : buffers) {
      emit(FreeBuffer{buffer});
    }
  }
  void refuse(const OfferArrived& event, std::string reason) {
    emit(RefuseTransfer{event.conn, event.offer.transfer, std::move(reason)});
  }
  std::vector<Action> take() { return std::exchange(actions_, {}); }

  // Reports an error on the tape and in the status.
  void trouble(std::string text) {
    error_ = text;
    tape(TapeError{std::move(text)});
  }
  const std::string& error() const { return error_; }
  void clear_error() { error_.clear(); }

  // Asks for a heartbeat at the end of this event.
  void request_heartbeat() { wants_heartbeat_ = true; }
  bool take_heartbeat_request() { return std::exchange(wants_heartbeat_, false); }

  BufferId new_buffer() { return ++buffers_; }
  JobId new_job() { return ++jobs_; }
  std::uint64_t new_ticket() { return ++tickets_; }
  std::vector<BufferId> new_buffers(std::size_t count) {
    std::vector<BufferId> buffers(count);
    std::ranges::generate(buffers, [this] { return new_buffer(); });
    return buffers;
  }

 private:
  Nanos began_at_;
  Nanos now_;
  std::vector<Action> actions_;
  std::string error_;
  bool wants_heartbeat_ = false;
  std::uint64_t buffers_ = 0;
  std::uint64_t jobs_ = 0;
  std::uint64_t tickets_ = 0;
};

}  // namespace yeto::sync
