// SPDX-License-Identifier: Apache-2.0
// The calls of an island with its own optimizer, whose syncer only keeps its state.
#include <algorithm>
#include <cstring>
#include <utility>

#include "yeto/base/digest.h"
#include "yeto/base/format.h"
#include "yeto/codec/codec.h"
#include "yeto/sync/boundary/boundary_impl.h"
#include "yeto/wire/state.h"

namespace yeto::sync {

// Moving a large state takes minutes without a step, which the syncer must not take for a stall.
class Boundary::Impl::InPhase {
 public:
  InPhase(Impl& impl, wire::Phase phase) : impl_(impl) {
    {
      MutexLock lock(impl_.mutex_);
      before_ = impl_.client_.phase();
    }
    impl_.set_phase(phase);
  }
  ~InPhase() { impl_.set_phase(before_); }
  InPhase(const InPhase&) = delete;
  InPhase& operator=(const InPhase&) = delete;

 private:
  Impl& impl_;
  wire::Phase before_ = wire::Phase::kTrain;
};

Status Boundary::Impl::check_trains_alone(const char* call) {
  YETO_TRY(usable());
  MutexLock lock(mutex_);
  if (!trains_alone(options_.exchange) || !client_.admitted()) {
    return fail(ErrorCode::kUsage,
                strf("{}() is for an island with its own optimizer, after wait_ready()", call));
  }
  return Unit{};
}

std::uint64_t Boundary::Impl::epoch_samples() const {
  return options_.recipe->training.samples.value_or(wire::SampleCounts{}).epoch_samples;
}

std::uint64_t Boundary::Impl::part_values() const {
  return wire::part_values(layout_.values(), options_.state_in_bucket);
}

Status Boundary::Impl::set_progress(std::uint64_t step, std::uint64_t tokens) {
  YETO_TRY(check_trains_alone("set_progress"));
  MutexLock lock(mutex_);
  client_.set_progress(step, tokens);
  client_.resume_training(monotonic_now());
  return Unit{};
}

// ---- download

// Nothing if the run has made no step.
Result<std::optional<client::StatePiece>> Boundary::Impl::fetch_piece(std::uint64_t first_value) {
  for (;;) {
    client::Actions actions;
    {
      MutexLock lock(mutex_);
      seen_ = changes_;
      std::optional<client::StatePiece> piece = client_.take_piece();
      if (piece || (client_.stored() && client_.stored()->step == 0)) {
        return piece;
      }
      actions = client_.fetch_piece(first_value);
    }
    post(std::move(actions));
    YETO_TRY(rest({0, "loading the state of the run", true}));
  }
}

Result<std::optional<StoredState>> Boundary::Impl::take_state() {
  YETO_TRY(check_trains_alone("take_state"));
  const InPhase loading(*this, wire::Phase::kLoad);
  wire::IslandState state;
  std::vector<float> values;
  while (values.size() < state.parts * part_values()) {
    YETO_ASSIGN(const std::optional<client::StatePiece> piece, fetch_piece(values.size()));
    if (!piece) {
      return std::optional<StoredState>();
    }
    const client::FlatValues image = take_image(piece->id);
    if (piece->offer.state != state) {  // The first piece, or the syncer has another state by now.
      state = piece->offer.state.value_or(state);
      values.clear();
      values.reserve(state.parts * part_values());
    }
    if (piece->offer.first_value == values.size()) {
      const std::span<const float> more = image.f32();
      values.insert(values.end(), more.begin(), more.end());
    }
  }
  const wire::RowSet rows = wire::RowSet::parse(state.rows).value_or(wire::RowSet{});
  StateFacts training{state.step, state.tokens, rows.to_ranges<RowRange>(epoch_samples()),
                      state.note, state.parts};
  return std::optional(StoredState{std::move(training), std::move(values)});
}

// ---- upload

// Ends the upload in progress, and returns its memory once no job reads it.
std::shared_ptr<Bytes> Boundary::Impl::take_back_upload() {
  MutexLock lock(mutex_);
  if (const auto ticket = client_.set_state(std::nullopt); ticket && !closed_) {
    loop_.post([this, piece = *ticket] { courier_.abort_transfer(piece); });
  }
  while (upload_readers_ > 0 && !closed_) {
    changed_.wait(mutex_);
  }
  return upload_ && !closed_ ? std::move(upload_) : std::make_shared<Bytes>();
}

Status Boundary::Impl::send_state(const StateFacts& state,
                                  const std::function<Status(std::span<float>)>& fill_values) {
  YETO_TRY(check_trains_alone("send_state"));
  for (const RowRange& range : state.rows) {
    if (range.first > epoch_samples() || range.count > epoch_samples() - range.first) {
      return fail(ErrorCode::kRange, strf("{} rows from position {} do not fit in an epoch of {}",
                                          range.count, range.first, epoch_samples()));
    }
  }
  wire::IslandState described{state.step, state.tokens, state.parts,
                              wire::RowSet::from_ranges(state.rows, epoch_samples()).spans(),
                              state.note};
  if (std::string fault = wire::state_fault(described, options_.recipe->training); !fault.empty()) {
    return fail(ErrorCode::kRange, std::move(fault));
  }
  std::optional<InPhase> saving;
  if (!state.is_background) {
    saving.emplace(*this, wire::Phase::kSnapshot);
  }
  std::shared_ptr<Bytes> values = take_back_upload();
  values->resize(state.parts * part_values() * sizeof(float));
  YETO_TRY(fill_values(client::as_f32(*values)));
  {
    MutexLock lock(mutex_);
    upload_ = std::move(values);
    client_.set_state(std::move(described));
  }
  continue_upload();
  return Unit{};
}

Status Boundary::Impl::name_state_part(std::uint8_t part, std::string_view reference) {
  constexpr std::size_t kBytes = wire::kReferenceValues * sizeof(float);
  {
    MutexLock lock(mutex_);
    if (closed_) {
      return fail(ErrorCode::kClosed, "the session with the syncer has ended");
    }
    if (!options_.state_in_bucket || !upload_ || part >= upload_->size() / kBytes ||
        reference.size() > kBytes) {
      return fail(ErrorCode::kUsage, "name_state_part() needs a part of a state in a bucket");
    }
    const std::span<std::uint8_t> place = std::span(*upload_).subspan(part * kBytes, kBytes);
    std::ranges::fill(place, std::uint8_t{' '});
    std::memcpy(place.data(), reference.data(), reference.size());
    client_.set_ready_parts(static_cast<std::uint8_t>(part + 1));
  }
  continue_upload();
  return Unit{};
}

void Boundary::Impl::continue_upload() {
  MutexLock lock(mutex_);
  const std::optional<client::StatePiece> next = client_.next_piece(monotonic_now());
  if (!next) {
    return;
  }
  const bool is_ordered = jobs_.try_push([this, piece = *next, values = upload_] {
    const std::shared_ptr<Bytes> body = pool_.take(piece.offer.bytes);
    std::memcpy(body->data(), values->data() + piece.offer.first_value * sizeof(float),
                body->size());
    // A piece is offered as float32, even if a narrower type could hold its values.
    keep_body(piece.id, body);
    feed(client::InitEncoded{piece.id, codec::public_digest(*body), CodecId::kF32});
    MutexLock done(mutex_);
    --upload_readers_;
    changed();
  });
  if (is_ordered) {
    ++upload_readers_;
  } else {
    feed(client::BodySent{next->id, false});
  }
}

Result<bool> Boundary::Impl::await_state(Nanos timeout) {
  YETO_TRY(check_trains_alone("await_state"));
  const InPhase saving(*this, wire::Phase::kSnapshot);
  const Nanos deadline = monotonic_now() + timeout;
  for (;;) {
    {
      MutexLock lock(mutex_);
      seen_ = changes_;
      if (client_.is_state_stored() || !upload_ || monotonic_now() >= deadline) {
        return client_.is_state_stored();
      }
    }
    YETO_TRY(rest({0, "uploading the island's state", false}));
  }
}

std::optional<wire::UploadProgress> Boundary::Impl::upload_progress() {
  MutexLock lock(mutex_);
  return client_.upload_progress();
}

Status Boundary::Impl::hash_last_state() {
  std::shared_ptr<const Bytes> values;
  {
    MutexLock lock(mutex_);
    values = upload_;
  }
  if (!values) {
    return fail(ErrorCode::kUsage, "finalize() needs a send_state() after the last step");
  }
  const InPhase saving(*this, wire::Phase::kSnapshot);
  const wire::Digest32 digest = sha256(ByteView(*values).first(part_values() * sizeof(float)));
  MutexLock lock(mutex_);
  client_.set_final_digest(digest);
  return Unit{};
}

Result<std::optional<StoredState>> Boundary::take_state() { return impl_->take_state(); }
Status Boundary::set_progress(std::uint64_t step, std::uint64_t tokens) {
  return impl_->set_progress(step, tokens);
}
Status Boundary::send_state(const StateFacts& state,
                            const std::function<Status(std::span<float>)>& fill) {
  return impl_->send_state(state, fill);
}
Status Boundary::name_state_part(std::uint8_t part, std::string_view reference) {
  return impl_->name_state_part(part, reference);
}
std::optional<wire::UploadProgress> Boundary::upload_progress() { return impl_->upload_progress(); }
Result<bool> Boundary::await_state(Nanos timeout) { return impl_->await_state(timeout); }

}  // namespace yeto::sync
