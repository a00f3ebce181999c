// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/ending.h"

#include <algorithm>
#include <tuple>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/transfer_time.h"

namespace yeto::sync {

void Ending::restore(const CoreState& saved) {
  if (saved.term <= options_.ended_term) {
    origin_ = Origin::kReopened;
    return;
  }
  if (!saved.finish_reason.empty()) {
    request_ = FinishRequested{wire::FinishMode::kFinish, saved.finish_reason};
  }
  // A run may have ended before its last round, if every island had reached its own limit.
  const bool is_extended = options_.total_steps > std::max(model_.global_step, saved.total_steps);
  origin_ = saved.final && (request_ || !is_extended) ? Origin::kFinished : Origin::kInterrupted;
}

void Ending::request(const FinishRequested& event) {
  if (!request_) {
    request_ = FinishRequested{event.mode, event.reason.empty() ? "asked to finish" : event.reason};
    out_.tape(TapeFinish{request_->reason});
  } else if (event.mode == wire::FinishMode::kNow) {
    request_->mode = event.mode;
  }
}

void Ending::end_if_rejected() {
  if (rejection_) {
    end(2, *rejection_);
  }
}

void Ending::end_if_requested() {
  if (request_ && !model_.initialised) {
    end(0, "asked to finish before training began");
  } else if (request_ && roster_.present_count() == 0 &&
             out_.now() >= out_.began_at() + restart_patience(options_)) {
    end(4, "asked to finish, and no member is here to take the final values");
  }
}

void Ending::record_reason(const std::string& reason) {
  if (!request_) {
    out_.tape(TapeFinish{reason});
  }
}

void Ending::begin_final(const StateSource& source) {
  stage_ = Stage::kMakingFinals;
  note_progress();
  finals_.job = out_.new_job();
  checkpoints_.save_final(source);
  out_.emit(MakeFinals{finals_.job, out_.new_buffers(model_.fragments())});
}

void Ending::on_finals(const FinalsMade& event) {
  if (stage_ == Stage::kMakingFinals && event.job == finals_.job) {
    finals_ = event;
    stage_ = Stage::kFinalsReady;
  }
}

// One island evaluates and delivers the result: the best-linked one, and a guest only if there is
// no other. If it is lost, the result is exported from the checkpoint.
bool Ending::needs_final(const Member& member) const {
  if (member.profile.may_skip_final == 0 || checkpoints_.has_failed()) {
    return true;
  }
  const auto rank = [](const Member& it) {
    return std::tuple(it.profile.is_guest == 0, it.link_rank(), ~it.seat);
  };
  return std::ranges::none_of(roster_.members(), [&](const auto& entry) {
    const auto& [seat, other] = entry;
    const bool takes_it = (other.done || (other.conn && other.present())) && !skips_final(seat);
    return takes_it && rank(other) > rank(member);
  });
}

void Ending::announce_final(const Member& member) {
  wire::Final final{model_.weights_step(), model_.weights_versions(), finals_.digests};
  skipping_.erase(member.seat);
  if (!needs_final(member)) {
    final.skip.emplace();
    skipping_.insert(member.seat);
    out_.request_heartbeat();  // The lowest of its live islands evaluates.
  }
  out_.emit(Send{*member.conn, std::move(final)});
}

// Each present member gets FINAL and then its fragments, one transfer at a time. The weights must
// be durable and marked as final first: a member that has acknowledged them does not come back, so
// a restarted syncer must not sweep again. A failing disk is reported, and does not hold them back.
void Ending::send_finals(const StateSource& source) {
  if (!has_finals() || !checkpoints_.save_final(source)) {
    return;
  }
  for (auto& [seat, member] : roster_.members()) {
    if (!member.conn || !member.present() || member.done) {
      continue;
    }
    if (std::exchange(stage_, Stage::kSendingFinals) == Stage::kFinalsReady) {
      note_progress();  // The time of the last checkpoint does not count against the islands.
    }
    Reader& reader = readers_[seat];
    if (!std::exchange(reader.announced, true)) {
      announce_final(member);
    }
    if (reader.ticket != 0 || reader.next >= finals_.images.size() || options_.state_in_bucket ||
        skips_final(seat)) {
      continue;
    }
    const Image& image = finals_.images[reader.next];
    wire::Offer offer;
    offer.kind = wire::TransferKind::kFinal;
    offer.term = options_.term;
    offer.fragment = reader.next;
    offer.version = model_.weights_versions()[reader.next];
    offer.codec = CodecId::kF32;
    offer.bytes = image.bytes;
    offer.digest = image.digest;
    reader.ticket = out_.new_ticket();
    member.bytes_received += image.bytes;
    out_.emit(SendTransfer{*member.conn, reader.ticket, offer, image.buffer});
  }
}

void Ending::on_sent(const TransferSent& event) {
  for (auto& [seat, reader] : readers_) {
    if (reader.ticket == event.ticket) {
      reader.ticket = 0;
      reader.next += event.ok ? 1 : 0;
      progress_at_ = event.ok ? out_.now() : progress_at_;
    }
  }
}

void Ending::on_acknowledgement(Member& member, const wire::FinalAck& ack) {
  if (!has_finals()) {
    out_.emit(Close{*member.conn, "FINAL_ACK before FINAL"});
    return;
  }
  if (ack.digests != finals_.digests || ack.versions != model_.weights_versions()) {
    out_.trouble(
        strf("island {} acknowledged final weights that differ from those sent", member.seat));
    out_.emit(Close{*member.conn, "final values differ"});
    readers_.erase(member.seat);
    return;
  }
  roster_.set_done(member.seat);
  acknowledged_.insert(member.seat);
  out_.emit(Send{*member.conn, wire::Goodbye{"the run has ended"}});
}

void Ending::end_if_acknowledged(const StateSource& source, bool awaits_more) {
  if (!has_finals() || checkpoints_.is_writing()) {
    return;
  }
  std::vector<Seat> missing;
  std::uint64_t bytes_under_way = 0;
  for (const auto& [seat, member] : roster_.members()) {
    // One that needs no final weights, and still downloads its first ones, may take hours.
    const bool is_spared = skips_final(seat) && member.phase == wire::Phase::kLoad &&
                           out_.now() >= progress_at_ + options_.lease;
    if (member.present() && !member.done && !is_spared) {
      missing.push_back(seat);
      const auto reader = readers_.find(seat);
      if (reader != readers_.end() && reader->second.ticket != 0) {
        bytes_under_way += finals_.images[reader->second.next].bytes;
      }
    }
  }
  const bool timeout =
      out_.now() >= progress_at_ + options_.final_timeout + transfer_time(bytes_under_way);
  const bool complete = missing.empty() && !acknowledged_.empty() && (!awaits_more || timeout);
  if (!complete && !timeout) {
    return;
  }
  if (checkpoints_.has_changes()) {
    return checkpoints_.save(source);  // Rows were settled after the last checkpoint.
  }
  TapeFinal record;
  record.global_step = model_.weights_step();
  record.versions = model_.weights_versions();
  record.acknowledged.assign(acknowledged_.begin(), acknowledged_.end());
  record.missing = missing;
  out_.tape(std::move(record));
  if (complete) {
    return end(0, "all members acknowledged the final values");
  }
  std::string names;
  for (const Seat seat : missing) {
    names += strf("{}{}", names.empty() ? "" : ", ", seat);
  }
  end(4, missing.empty() ? "no member took the final values in time; the checkpoint holds them"
                         : strf("no final acknowledgement from seats {}; the checkpoint holds the "
                                "final values",
                                names));
}

void Ending::end(int exit_code, std::string reason) {
  if (exit_code != 0) {
    out_.trouble(reason);
  }
  for (const auto& [seat, member] : roster_.members()) {
    if (member.conn && member.present() && !member.done) {
      out_.emit(Send{*member.conn, wire::Goodbye{reason.substr(0, 256)}});
    }
  }
  for (const ConnId observer : observers_) {
    out_.emit(Send{observer, wire::Goodbye{reason.substr(0, 256)}});
  }
  out_.emit(Ended{exit_code, std::move(reason)});
  stage_ = Stage::kEnded;
}

}  // namespace yeto::sync
