// SPDX-License-Identifier: Apache-2.0
// Checkpoints: orders one checkpoint at a time, and knows what is durable.
#pragma once

#include "yeto/sync/core/outbox.h"

namespace yeto::sync {

class StateSource {
 public:
  virtual ~StateSource() = default;
  // What a checkpoint made now would hold.
  virtual CoreState state() const = 0;
};

class Checkpoints {
 public:
  enum class Stage : std::uint8_t { kNothingSaved, kWritingFirst, kWriting, kSaved, kFailed };

  Checkpoints(Nanos interval, Outbox& out) : interval_(interval), out_(out), began_at_(out.now()) {}
  void restore(std::uint64_t step);

  // No checkpoint may be under way.
  void save(const StateSource& source);
  // Whether a checkpoint of the final weights is durable, or has failed. If not, orders one as soon
  // as it can.
  bool save_final(const StateSource& source);
  // False: the answer is not about the checkpoint under way.
  bool on_written(const Checkpointed& event);

  // Something other than the step has changed, such as the rows that are given out.
  void mark_changed() { has_changes_ = true; }
  bool has_changes() const { return has_changes_; }
  // Ends the current interval.
  void hurry() { began_at_ = out_.now() - interval_; }
  bool is_interval_over() const { return age() >= interval_; }
  // The time since the newest checkpoint was ordered.
  Nanos age() const { return out_.now() - began_at_; }

  Stage stage() const { return stage_; }
  bool is_writing() const { return stage_ == Stage::kWritingFirst || stage_ == Stage::kWriting; }
  bool has_failed() const { return stage_ == Stage::kFailed; }
  std::uint64_t durable_step() const { return durable_.step; }
  std::uint64_t ordered_step() const { return ordered_.step; }
  // How many checkpoints this term has ordered, and how many of them are written or have failed.
  std::uint64_t ordered_count() const { return count_; }
  std::uint64_t finished_count() const { return count_ - (is_writing() ? 1 : 0); }

 private:
  struct Contents {
    std::uint64_t step = 0;
    bool is_final = false;
  };

  const Nanos interval_;
  Outbox& out_;
  Stage stage_ = Stage::kNothingSaved;
  JobId job_ = 0;
  Contents ordered_;
  Contents durable_;
  Nanos began_at_;
  std::uint64_t count_ = 0;
  bool has_changes_ = false;
  bool has_tried_final_ = false;
};

}  // namespace yeto::sync
