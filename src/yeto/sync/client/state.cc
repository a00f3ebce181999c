// SPDX-License-Identifier: Apache-2.0
// An island with its own optimizer: when its state is wanted, and which piece travels next.
#include "yeto/wire/state.h"

#include <algorithm>
#include <utility>

#include "yeto/sync/client/client.h"

namespace yeto::sync::client {

void Client::receive(const wire::Stored& stored, Actions& out) {
  if (!trains_alone(options_.exchange)) {
    out.emplace_back(EndSession{"STORED, but this island does not run with --exchange none"});
    return;
  }
  state_.stored = stored;
  resume_upload();
  run_.global_step = stored.step;
  draining_ = stored.stop != 0;
  if (limit_) {
    send_limit(out);
  }
}

std::uint64_t Client::part_values() const {
  return wire::part_values(layout_values_, options_.state_in_bucket);
}

void Client::set_progress(std::uint64_t step, std::uint64_t tokens) {
  local_step_ = step;
  tokens_ = tokens;
}

bool Client::is_state_stored() const {
  return state_.upload && state_.stored && state_.stored->has_state != 0 &&
         state_.stored->step >= state_.upload->step;
}

bool Client::is_state_wanted() const {
  const bool is_uploading = state_.upload && !is_state_stored();
  return state_.stored && state_.stored->wants_state != 0 && local_step_ > state_.stored->step &&
         !is_uploading;
}

std::optional<Ticket> Client::set_state(std::optional<wire::IslandState> state) {
  state_.upload = std::move(state);
  state_.ready_parts = state_.upload && !options_.state_in_bucket ? state_.upload->parts : 0;
  state_.next_value = 0;
  state_.has_begun = false;
  state_.values_per_s = 0;
  const std::optional<SentPiece> last = std::exchange(state_.last_piece, std::nullopt);
  return last ? std::optional(last->ticket) : std::nullopt;
}

// How many values of the current upload the syncer has.
std::uint64_t Client::received_values() const {
  if (!state_.upload || !state_.has_begun || !state_.stored || !state_.stored->received ||
      state_.stored->received->step != state_.upload->step) {
    return 0;
  }
  return std::min(state_.stored->received->values, state_.upload->parts * part_values());
}

// After a refusal or a lost connection, the syncer's next STORED or heartbeat continues the upload.
void Client::resume_upload() {
  if (!state_.next_value && state_.stored) {
    state_.next_value = received_values();
    state_.last_piece.reset();
  }
}

std::optional<wire::UploadProgress> Client::upload_progress() const {
  if (!state_.upload || is_state_stored() || state_.values_per_s <= 0) {
    return std::nullopt;
  }
  const auto values = static_cast<double>(state_.upload->parts * part_values());
  return wire::UploadProgress{static_cast<double>(received_values()) / values,
                              values / state_.values_per_s};
}

// A lost connection costs one piece, and each piece costs two round trips. So pieces start small,
// and grow until one takes a few seconds.
std::uint64_t Client::next_piece_values(Nanos now) {
  constexpr std::uint64_t kFewest = 1U << 14;
  constexpr double kPieceSeconds = 3;
  constexpr double kGrowthMax = 8;
  if (!state_.stored || !state_.stored->received) {
    return wire::kStatePieceValues;  // No other size is known to be accepted.
  }
  if (!state_.last_piece) {
    return kFewest;
  }
  const auto last = static_cast<double>(state_.last_piece->values);
  const Nanos took = std::max(now - state_.last_piece->began, kMillisecond);
  const double rate = last / seconds(took);
  // The time of a short piece is mostly latency, so it cannot show that the link is slower.
  state_.values_per_s = took < kSecond ? std::max(state_.values_per_s, rate) : rate;
  const double wanted = std::min(rate * kPieceSeconds, last * kGrowthMax);
  return std::clamp(static_cast<std::uint64_t>(wanted), kFewest, wire::kStatePieceValues);
}

std::optional<StatePiece> Client::next_piece(Nanos now) {
  if (!state_.upload || !state_.stored || !state_.next_value || is_state_stored() ||
      !outgoing_.empty() || !final_.digests.empty() ||
      *state_.next_value >= state_.ready_parts * part_values()) {
    return std::nullopt;
  }
  StatePiece piece{next_id_++, wire::state_piece(*state_.upload, part_values(), *state_.next_value,
                                                 next_piece_values(now))};
  state_.last_piece = SentPiece{piece.id, piece.offer.bytes / sizeof(float), now};
  state_.next_value = wire::piece_end(piece.offer);
  outgoing_.emplace(piece.id, Outgoing{piece.offer, true, false});
  return piece;
}

Actions Client::fetch_piece(std::uint64_t first_value) {
  if (!state_.stored || state_.is_fetching || state_.fetched) {
    return {};
  }
  state_.is_fetching = true;
  return {Send{wire::Fetch{first_value}}};
}

std::optional<StatePiece> Client::take_piece() {
  return std::exchange(state_.fetched, std::nullopt);
}

}  // namespace yeto::sync::client
