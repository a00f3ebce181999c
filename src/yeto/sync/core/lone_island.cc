// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/lone_island.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/wire/state.h"

namespace yeto::sync {

std::optional<wire::Refused> LoneIsland::refusal(const wire::Hello& hello) const {
  if (!has_contract(hello, wire::kGradientContract) ||
      !has_contract(hello, wire::kLocalOptimizerContract)) {
    return wire::Refused{
        wire::RefuseCode::kContract,
        0,
        "this run has one island with its own optimizer; start it with --exchange none",
        {}};
  }
  for (const auto& [seat, member] : roster_.members()) {
    if (member.present() && seat != hello.seat) {
      const std::uint8_t retryable = member.conn ? 0 : 1;  // The new one may be its successor.
      return wire::Refused{wire::RefuseCode::kFull,
                           retryable,
                           strf("island {} trains this run alone (--exchange none); to add "
                                "islands, stop the run and resume it with --exchange gradients",
                                seat),
                           {}};
    }
  }
  return std::nullopt;
}

void LoneIsland::on_join(const Admission& admission, const wire::Hello& hello) {
  if (admission.first && hello.local_step > model_.global_step) {
    wanted_at_ = out_.now();  // It has kept training while the syncer was away.
  }
}

void LoneIsland::forget_connection(ConnId conn, bool) {
  if (download_ && download_->conn == conn && download_->ticket != 0) {
    end_download();
  }
  for (const Upload& upload : take_uploads(incoming_, conn)) {
    out_.emit(FreeBuffer{upload.buffer});
  }
}

std::optional<Exclusion> LoneIsland::on_message(Member& member, const wire::Message& message) {
  if (const auto* recipe = std::get_if<wire::Recipe>(&message)) {
    return take_recipe(member, *recipe);
  }
  if (const auto* data = std::get_if<wire::Data>(&message)) {
    return rows_.on_message(member, *data, true);
  }
  if (const auto* fetch = std::get_if<wire::Fetch>(&message)) {
    request_ = {*member.conn, *fetch};
    return std::nullopt;
  }
  return Exchange::on_message(member, message);
}

std::optional<Exclusion> LoneIsland::take_recipe(Member& member, const wire::Recipe& recipe) {
  if (const std::string fault = recipe_.objection(member.seat, recipe); !fault.empty()) {
    return refuse_recipe(member.seat, fault);
  }
  if (!recipe.training.samples && rows_.leases().state().rows != 0) {
    return refuse_recipe(
        member.seat,
        "the run counts its rows, but the island does not know the length of an epoch");
  }
  recipe_.accept(member, recipe);
  return std::nullopt;
}

std::optional<Exclusion> LoneIsland::on_event(const Event& event) {
  if (const auto* heard = std::get_if<Heard>(&event); heard && heard->conn == upload_conn_) {
    count_piece_bytes(heard->conn, heard->partial_bytes);
  } else if (const auto* arrived = std::get_if<TransferArrived>(&event)) {
    piece_arrived(*arrived);
  } else if (const auto* loaded = std::get_if<StateLoaded>(&event)) {
    return piece_loaded(*loaded);
  } else if (const auto* read = std::get_if<StateRead>(&event)) {
    piece_read(*read);
  } else if (const auto* sent = std::get_if<TransferSent>(&event);
             sent && download_ && download_->ticket == sent->ticket) {
    end_download();
  }
  return std::nullopt;
}

std::uint64_t LoneIsland::part_values() const {
  return wire::part_values(model_.layout->values(), options_.state_in_bucket);
}

void LoneIsland::describe(CoreStatus& status, Nanos now) const {
  Exchange::describe(status, now);
  status.total_steps = recipe_.total_steps(model_.global_step);
  if (model_.layout) {
    const std::uint64_t bytes = sizeof(float) * upload_parts_ * model_.layout->values();
    // The syncer does not see an upload to a bucket.
    status.state_upload = {bytes,
                           options_.state_in_bucket ? std::nullopt : rate_.seconds_for(bytes)};
  }
  for (const auto& [seat, member] : roster_.members()) {
    if (member.present() && !ending_.is_past_training()) {
      status.global_step = std::max(status.global_step, member.local_step);
      status.run_tokens = std::max(status.run_tokens, member.beat_tokens.value_or(0));
    }
  }
}

// ---- checkpoints

void LoneIsland::restore(const CoreState& saved) {
  Exchange::restore(saved);
  const std::optional<CutUpload>& cut = saved.cut_upload;
  has_state_ = !cut || cut->state_version;
  upload_parts_ = saved.weights_only ? 1 : 3;
  note_ = cut ? cut->state_note : saved.note;
  wanted_at_ = has_state_ ? out_.now() + options_.checkpoint_every : out_.now();
  if (cut) {
    model_.newer_weights = wire::IslandState{saved.global_step, cut->tokens, 1, {}, saved.note};
  }
}

CoreState LoneIsland::state() const {
  CoreState out = Exchange::state();
  out.note = note_;
  if (const std::optional<wire::IslandState>& weights = model_.newer_weights) {
    const auto version = has_state_ ? std::optional(model_.versions[0]) : std::nullopt;
    out.cut_upload = CutUpload{weights->tokens, model_.global_step, version, note_};
    out.note = weights->note;
  }
  return out;
}

// A new state is saved at once. A failed checkpoint is repeated after the interval.
bool LoneIsland::wants_checkpoint() const {
  const bool saves_weights = must_save_weights();
  const bool is_new = checkpoints_.has_changes() ||
                      (saves_weights && checkpoints_.ordered_step() < model_.weights_step());
  const bool is_unsaved = checkpoints_.durable_step() < model_.global_step || saves_weights ||
                          (has_state_ && checkpoints_.has_failed());
  return loading_.empty() && (is_new || (is_unsaved && checkpoints_.is_interval_over()));
}

// Then nothing has to be trained again, even if their optimizer state never arrives.
bool LoneIsland::has_last_weights() const {
  const std::optional<wire::IslandState>& weights = model_.newer_weights;
  if (!weights || !recipe_.training()) {
    return false;
  }
  const wire::RowSet rows = wire::RowSet::parse(weights->rows).value_or(wire::RowSet{});
  return recipe_.reaches_limit(weights->step, weights->tokens) ||
         (recipe_.training()->samples && recipe_.training()->samples->data_samples > 0 &&
          recipe_.open_rows().without(rows).empty());
}

// An island that was told to stop cannot train again. If a restart then lost the last weights, the
// run would end with that island's older ones.
bool LoneIsland::has_saved_last_weights() const {
  return has_last_weights() && checkpoints_.durable_step() >= model_.weights_step();
}

// While the island trains, the rest of its state will follow, and one checkpoint is enough.
bool LoneIsland::must_save_weights() const {
  const auto trains = [](const auto& entry) {
    const Member& member = entry.second;
    return member.conn && member.present() && member.phase != wire::Phase::kSnapshot;
  };
  return model_.newer_weights && checkpoints_.durable_step() < model_.weights_step() &&
         (ending_.is_requested() || has_last_weights() ||
          std::ranges::none_of(roster_.members(), trains));
}

// ---- uploads

std::string LoneIsland::piece_objection(const wire::Offer& piece) const {
  if (piece.kind != wire::TransferKind::kState || !startup_.is_over() || !recipe_.training() ||
      !model_.layout || ending_.is_past_training()) {
    return "no state is needed";
  }
  if (std::string fault = wire::piece_fault(piece, *recipe_.training(), part_values());
      !fault.empty()) {
    return fault;
  }
  // The step is compared only when no earlier state can still be committed.
  if (!incoming_.empty() || (piece.first_value == 0 && !loading_.empty())) {
    return "the syncer is busy with an earlier piece";
  }
  if (has_state_ && piece.state->step <= model_.global_step) {
    return strf("the syncer has the state of step {}", model_.global_step);
  }
  const std::optional<Upload>& last = last_piece_;
  const bool follows =
      last && last->offer.state == piece.state && wire::piece_end(last->offer) == piece.first_value;
  return piece.first_value == 0 || follows ? "" : "it does not follow the previous piece";
}

void LoneIsland::on_offer(const OfferArrived& event, Member& member) {
  const wire::Offer& piece = event.offer;
  if (std::string objection = piece_objection(piece); !objection.empty()) {
    return out_.refuse(event, std::move(objection));
  }
  if (piece.first_value == 0 || event.conn != upload_conn_) {
    rate_.start(out_.now());
  }
  upload_conn_ = event.conn;
  upload_parts_ = piece.state.value_or(wire::IslandState{}).parts;
  piece_bytes_ = 0;
  incoming_[{event.conn, piece.transfer}] = accept_upload(out_, event, member);
}

void LoneIsland::count_piece_bytes(ConnId conn, std::uint64_t arrived) {
  if (Member* member = roster_.by_conn(conn); member != nullptr && arrived > piece_bytes_) {
    const std::uint64_t more = arrived - piece_bytes_;
    piece_bytes_ = arrived;
    member->bytes_pushed += more;
    rate_.add(more, out_.now());
  }
}

void LoneIsland::piece_arrived(const TransferArrived& event) {
  const std::optional<Upload> piece = take_upload(incoming_, event.conn, event.transfer);
  if (!piece) {
    return;
  }
  roster_.heard(event.conn, out_.now());
  count_piece_bytes(event.conn, event.ok ? piece->offer.bytes : 0);
  if (!event.ok || ending_.is_past_training()) {
    out_.request_heartbeat();  // The island continues at the next heartbeat.
    return out_.emit(FreeBuffer{piece->buffer});
  }
  const JobId job = out_.new_job();
  last_piece_ = loading_[job] = *piece;
  out_.emit(LoadState{job, piece->buffer, piece->offer, checkpoints_.durable_step()});
}

std::optional<Exclusion> LoneIsland::piece_loaded(const StateLoaded& event) {
  const Upload incoming = std::move(loading_.extract(event.job).mapped());
  const wire::IslandState state = incoming.offer.state.value_or(wire::IslandState{});
  out_.emit(FreeBuffer{incoming.buffer});
  out_.request_heartbeat();  // After a refusal, the island tries again at the next heartbeat.
  const Member& member = *roster_.find(incoming.seat);
  if (event.error.empty()) {
    const std::uint64_t end = wire::piece_end(incoming.offer);
    if (end == state.parts * part_values()) {
      commit_state(incoming.seat, state);
    } else if (end == part_values() && state.step > model_.weights_step()) {
      model_.newer_weights = state;
    }
  } else if (member.conn && member.present() && member.incarnation == incoming.incarnation) {
    out_.trouble(strf("the syncer cannot keep the state of step {}: {}", state.step, event.error));
    out_.tape(TapeLeave{member.seat, "refused state: " + event.error});
    return Exclusion{member.seat, out_.error(), "bad state"};
  }
  return std::nullopt;
}

void LoneIsland::commit_state(Seat seat, const wire::IslandState& state) {
  const std::uint64_t tokens = state.tokens - std::min(state.tokens, accounts_.ledger.merged);
  accounts_.ledger.pushed += tokens;
  accounts_.ledger.merged += tokens;
  accounts_.merged_tokens[seat] += tokens;
  Member& member = *roster_.find(seat);
  ++member.pushes;
  ++member.merged;
  rows_.settle(wire::RowSet::parse(state.rows).value_or(wire::RowSet{}), seat);

  TapeRound record;
  record.round = record.version = state.step;
  record.committed = true;
  record.launched = record.committed_at = out_.now() - out_.began_at();
  record.reason = "the island sent its state";
  record.expected = record.responded = {seat};
  record.tokens = {{seat, static_cast<double>(tokens)}};
  record.steps = {{seat, static_cast<double>(state.step - model_.global_step)}};
  record.bytes_in = sizeof(float) * state.parts * part_values();
  record.ledger = accounts_.ledger;
  out_.tape(std::move(record));

  if (state.step >= model_.weights_step()) {
    model_.newer_weights.reset();
  }
  model_.global_step = model_.versions[0] = state.step;
  checkpoints_.mark_changed();
  has_state_ = true;
  model_.weights_only = state.parts == 1;
  note_ = state.note;
  wanted_at_ = out_.now() + options_.checkpoint_every;
}

// ---- downloads

wire::Received LoneIsland::received_from(const Member& member) const {
  const std::optional<Upload>& last = last_piece_;
  if (!last || !last->offer.state || last->incarnation != member.incarnation) {
    return {};
  }
  return {last->offer.state->step, wire::piece_end(last->offer)};
}

// Tells the island what is stored and wanted, and answers its FETCH.
void LoneIsland::send_updates() {
  if (!startup_.is_over()) {
    return;
  }
  wire::Stored stored;
  stored.has_state = has_state_ ? 1 : 0;
  stored.step = model_.global_step;
  // Waiting for the disk keeps at most two states in memory.
  stored.wants_state = out_.now() >= wanted_at_ && !checkpoints_.is_writing() ? 1 : 0;
  stored.stop = ending_.stage() > Ending::Stage::kTraining || has_saved_last_weights() ? 1 : 0;
  for (const auto& [seat, member] : roster_.members()) {
    stored.received = received_from(member);
    if (member.conn && member.present() && member.micro_batch > 0 &&
        told_ != std::pair(*member.conn, stored)) {
      told_ = {*member.conn, stored};
      out_.emit(Send{*member.conn, stored});
    }
  }
  if (request_ && !download_ && loading_.empty()) {
    start_download(request_->first, request_->second);
    request_.reset();
  }
}

void LoneIsland::start_download(ConnId conn, const wire::Fetch& fetch) {
  if (!has_state_) {
    return out_.emit(Close{conn, "FETCH, but the run has no state"});
  }
  const std::uint8_t parts = model_.weights_only ? 1 : 3;
  const wire::IslandState state{model_.global_step, accounts_.ledger.merged, parts,
                                rows_.settled().spans(), note_};
  const std::uint64_t values = part_values();
  // A newer state may have fewer parts than the one that the island began to fetch.
  const std::uint64_t first = fetch.first_value < parts * values ? fetch.first_value : 0;
  download_ = Download{conn, wire::state_piece(state, values, first), out_.new_buffer(), 0};
  out_.emit(ReadState{download_->buffer, download_->piece});
}

void LoneIsland::piece_read(const StateRead& event) {
  Download& download = *download_;
  Member* member = roster_.by_conn(download.conn);
  if (member == nullptr) {
    return end_download();
  }
  member->bytes_received += event.image.bytes;
  ending_.note_progress();  // An island that joins an ended run needs the state first.
  download.piece.digest = event.image.digest;
  download.ticket = out_.new_ticket();
  out_.emit(SendTransfer{download.conn, download.ticket, download.piece, download.buffer});
}

void LoneIsland::end_download() {
  out_.emit(FreeBuffer{download_->buffer});
  download_.reset();
}

// ---- the end

void LoneIsland::advance() {
  if (ending_.is_past_training()) {
    return;
  }
  ending_.origin() == Ending::Origin::kFinished ? ending_.begin_final(*this)
                                                : end_after_last_state();
}

// The island sends LIMIT once its last state is stored. However long that takes, the run waits for
// it while it is live, and through a short outage.
void LoneIsland::end_after_last_state() {
  constexpr Nanos kOutage = 60 * kSecond;
  bool is_awaited = false;
  bool is_over = roster_.all_reached_limit();
  for (const auto& [seat, member] : roster_.members()) {
    if (is_live(member)) {
      awaited_until_ = out_.now() + std::min(kOutage, options_.final_timeout);
    }
    is_awaited = is_awaited || (!member.left && !member.limit && out_.now() < awaited_until_);
    // The older state of a replacement is not worth its upload.
    const wire::Received upload = received_from(member);
    is_over = is_over || (upload.values > 0 && upload.step < model_.weights_step() &&
                          has_saved_last_weights());
  }
  if (!ending_.is_requested() && !is_over) {
    return;
  }
  if (ending_.is_requested()) {
    ending_.begin_sweep();
  }
  if ((is_awaited && !is_over) || !loading_.empty()) {
    obstacle_ = "waiting for the island's last state";
    return;
  }
  obstacle_.clear();
  if (!has_state_ && !model_.newer_weights) {
    return ending_.end(0, "asked to finish before training began");
  }
  ending_.record_reason(reason_to_end().value_or(""));
  ending_.begin_final(*this);
}

}  // namespace yeto::sync
