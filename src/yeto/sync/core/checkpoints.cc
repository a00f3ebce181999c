// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/checkpoints.h"

#include <utility>

namespace yeto::sync {

void Checkpoints::restore(std::uint64_t step) {
  stage_ = Stage::kSaved;
  durable_.step = step;
}

void Checkpoints::save(const StateSource& source) {
  CoreState state = source.state();
  stage_ = stage_ == Stage::kNothingSaved ? Stage::kWritingFirst : Stage::kWriting;
  job_ = out_.new_job();
  ordered_ = {state.global_step, state.final};
  began_at_ = out_.now();
  has_changes_ = false;
  ++count_;
  out_.emit(Checkpoint{job_, std::move(state)});
}

bool Checkpoints::save_final(const StateSource& source) {
  if (is_writing()) {
    return false;
  }
  if (durable_.is_final || (has_tried_final_ && has_failed())) {
    return true;
  }
  has_tried_final_ = true;
  save(source);
  return false;
}

bool Checkpoints::on_written(const Checkpointed& event) {
  if (!is_writing() || event.job != job_) {
    return false;
  }
  stage_ = event.ok ? Stage::kSaved : Stage::kFailed;
  out_.tape(TapeCheckpoint{ordered_.step, event.ok, event.error});
  if (event.ok) {
    durable_ = ordered_;
    out_.clear_error();
  } else {
    // The previous checkpoint stays valid, so training continues and the next one tries again.
    out_.trouble("checkpoint failed: " + event.error);
  }
  return true;
}

}  // namespace yeto::sync
