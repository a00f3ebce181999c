// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/initial_weights.h"

#include <algorithm>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/result.h"

namespace yeto::sync {

bool InitialWeights::advance() {
  if (model_.initialised) {
    make_images();  // Those of a resumed run.
  }
  if (model_.initialised || donation_ || images_job_) {
    return false;
  }
  for (const auto& [seat, member] : roster_.members()) {
    if (member.conn && member.present()) {
      is_under_way_ = true;
      donation_ = Donation{seat, static_cast<std::uint32_t>(out_.new_ticket())};
      model_.layout ? ask_for_values() : ask(wire::kLayoutFragment);
      return false;
    }
  }
  if (roster_.present_count() > 0 || !roster_.demands()) {
    return false;
  }
  roster_.forget_demands();
  model_.layout.reset();
  model_.has_codecs = is_under_way_ = false;
  return true;
}

void InitialWeights::ask(std::uint32_t fragment) {
  wire::Pull pull;
  pull.term = options_.term;
  pull.fragment = fragment;
  pull.attempt = donation_->attempt;
  out_.emit(Send{*roster_.find(donation_->seat)->conn, pull});
}

void InitialWeights::ask_for_values() {
  donation_->loaded.assign(model_.fragments(), false);
  for (std::uint32_t fragment = 0; fragment < model_.fragments(); ++fragment) {
    ask(fragment);
  }
}

void InitialWeights::on_offer(const OfferArrived& event, const Member& member) {
  const wire::Offer& offer = event.offer;
  const bool is_layout = offer.kind == wire::TransferKind::kLayout;
  if (!donation_ || donation_->seat != member.seat ||
      (!is_layout && offer.kind != wire::TransferKind::kInit)) {
    return out_.refuse(event, "not asked for");
  }
  const std::optional<Layout>& layout = model_.layout;
  if (is_layout && (layout || offer.bytes > kMaxLayoutBytes)) {
    return out_.refuse(event, "no layout is needed");
  }
  if (!is_layout && (!layout || offer.fragment >= layout->fragments.size() ||
                     offer.attempt != donation_->attempt ||
                     offer.bytes != 4 * layout->fragments[offer.fragment].values)) {
    return out_.refuse(event, "not the initial values that were asked for");
  }
  uploads_[{event.conn, offer.transfer}] = accept_upload(out_, event, member);
}

void InitialWeights::on_arrival(const TransferArrived& event) {
  const std::optional<Upload> upload = take_upload(uploads_, event.conn, event.transfer);
  if (!upload) {
    return;
  }
  const wire::Offer& offer = upload->offer;
  if (Member* member = roster_.by_conn(event.conn)) {
    roster_.heard(event.conn, out_.now());
    member->bytes_pushed += event.ok ? offer.bytes : 0;
  }
  const bool is_layout = offer.kind == wire::TransferKind::kLayout;
  if (!donation_ || donation_->seat != upload->seat ||
      (!is_layout && offer.attempt != donation_->attempt)) {
    return out_.emit(FreeBuffer{upload->buffer});
  }
  if (!event.ok) {
    out_.emit(FreeBuffer{upload->buffer});
    return drop_donor(upload->seat, "its transfer was broken off");
  }
  const JobId job = out_.new_job();
  loading_[job] = upload->buffer;
  if (is_layout) {
    donation_->layout_job = job;
    out_.emit(LoadLayout{job, upload->buffer});
  } else {
    donation_->jobs[job] = offer.fragment;
    out_.emit(LoadInit{job, offer.fragment, upload->buffer, offer.digest});
  }
}

bool InitialWeights::on_layout(const LayoutLoaded& event) {
  out_.emit(FreeBuffer{loading_[event.job]});
  loading_.erase(event.job);
  if (!donation_ || event.job != donation_->layout_job) {
    return false;
  }
  std::optional<Roster::Demands> demands = roster_.demands();
  if (!event.layout || !demands || event.layout->fingerprint() != demands->layout) {
    refuse_donor(event.layout ? "its layout is not the one it announced" : event.error,
                 "bad layout");
    return false;
  }
  demands->tensors = tensor_hashes(*event.layout);
  roster_.demand(std::move(*demands));
  model_.set_layout(options_, *event.layout);
  if (needs_values_) {
    ask_for_values();
  } else {
    finish_donation();
    model_.initialised = true;
  }
  return true;
}

void InitialWeights::on_values(const InitLoaded& event) {
  out_.emit(FreeBuffer{loading_[event.job]});
  loading_.erase(event.job);
  if (!donation_ || !donation_->jobs.contains(event.job)) {
    return;
  }
  if (!event.ok) {
    return refuse_donor(event.error, "bad initial values");
  }
  donation_->loaded[donation_->jobs.extract(event.job).mapped()] = true;
  if (std::all_of(donation_->loaded.begin(), donation_->loaded.end(), [](bool it) { return it; })) {
    finish_donation();
    make_images();
  }
}

void InitialWeights::finish_donation() {
  donation_.reset();
  model_.forks = {{options_.term, model_.versions}};
}

void InitialWeights::make_images() {
  if (needs_values_ && !images_job_) {
    images_job_ = out_.new_job();
    out_.emit(MakeImages{*images_job_, out_.new_buffers(model_.fragments())});
  }
}

bool InitialWeights::on_images(const ImagesMade& event) {
  if (event.job != images_job_) {
    return false;
  }
  YETO_CHECK(event.images.size() == model_.fragments(), "one image per fragment");
  for (std::uint32_t i = 0; i < model_.fragments(); ++i) {
    broadcaster_.publish(i, event.images[i]);
  }
  is_under_way_ = false;
  if (!std::exchange(model_.initialised, true)) {
    for (const auto& [seat, member] : roster_.members()) {
      if (member.present()) {
        broadcaster_.join(seat, std::vector<std::optional<std::uint64_t>>(model_.fragments()));
      }
    }
  }
  return true;
}

void InitialWeights::forget_connection(ConnId conn) {
  for (const Upload& upload : take_uploads(uploads_, conn)) {
    out_.emit(FreeBuffer{upload.buffer});
  }
}

void InitialWeights::drop_donor(Seat seat, const std::string& why) {
  if (donation_ && donation_->seat == seat) {
    out_.trouble(strf("island {} could not provide the initial weights: {}", seat, why));
    donation_.reset();
  }
}

void InitialWeights::refuse_donor(const std::string& why, const char* reason) {
  const Seat seat = donation_->seat;
  drop_donor(seat, why);
  out_.emit(Refuse{*roster_.find(seat)->conn, {wire::RefuseCode::kLayout, 0, out_.error(), {}}});
  roster_.leave(seat, reason);
}

}  // namespace yeto::sync
