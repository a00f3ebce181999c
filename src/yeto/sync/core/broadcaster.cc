// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/broadcaster.h"

#include <algorithm>
#include <utility>

namespace yeto::sync {
namespace {

// A failed broadcast transfer on an open session is tried again after this.
constexpr Nanos kBroadcastRetry = kSecond;

}  // namespace

void Broadcaster::publish(std::uint32_t fragment, const Image& image, const Image& full) {
  const auto of = [&](const Image& it) {
    return BroadcastImage{model_.versions[fragment], it.buffer, it.bytes, it.digest};
  };
  out_.free_all(full.buffer == 0 ? queue_.publish(fragment, of(image))
                                 : queue_.publish(fragment, of(full), of(image)));
}

void Broadcaster::join(Seat seat, std::vector<std::optional<std::uint64_t>> held) {
  out_.free_all(queue_.join(seat, std::move(held)));
  retry_at_.erase(seat);
}

void Broadcaster::pause(Seat seat) {
  std::erase_if(transfers_, [&](const auto& entry) { return entry.second.seat == seat; });
  out_.free_all(queue_.pause(seat));
}

void Broadcaster::leave(Seat seat) {
  pause(seat);
  out_.free_all(queue_.leave(seat));
}

void Broadcaster::send(bool is_past_training) {
  for (const Seat seat : queue_.wanting()) {
    Member& member = *roster_.find(seat);
    if (!member.conn || !member.present() || out_.now() < retry_at_[seat]) {
      continue;
    }
    // A learner that joins now takes the final values only once it has every fragment. Any other
    // may hold them already, and a broadcast would overwrite them.
    if (is_past_training && (queue_.complete(seat) || !member.is_loading())) {
      continue;
    }
    const auto order = queue_.next(seat);
    if (!order) {
      continue;
    }
    const wire::Offer offer = offer_for(*order);
    const std::uint64_t ticket = out_.new_ticket();
    transfers_[ticket] = {seat, offer.fragment, offer.version, out_.now(), order->delta};
    member.bytes_received += order->image.bytes;
    out_.emit(SendTransfer{*member.conn, ticket, offer, order->image.buffer});
  }
}

// A delta names the version it stands on; whatever else travels is whole.
wire::Offer Broadcaster::offer_for(const BroadcastOrder& order) const {
  wire::Offer offer;
  offer.kind = wire::TransferKind::kBroadcast;
  offer.term = term_;
  offer.fragment = order.fragment;
  offer.version = order.image.version;
  offer.base_version = order.delta ? order.image.version - 1 : 0;
  offer.codec = order.delta ? model_.broadcast_codec : whole_codec(model_.broadcast_codec);
  offer.bytes = order.image.bytes;
  offer.digest = order.image.digest;
  return offer;
}

std::optional<BroadcastTransfer> Broadcaster::on_sent(const TransferSent& event) {
  const auto node = transfers_.extract(event.ticket);
  if (!node) {
    return std::nullopt;
  }
  const BroadcastTransfer& transfer = node.mapped();
  out_.free_all(queue_.sent(transfer.seat, event.ok));
  roster_.heard(event.conn, out_.now());
  if (!event.ok && !transfer.delta) {  // After a delta, the whole image follows at once.
    retry_at_[transfer.seat] = out_.now() + kBroadcastRetry;
  }
  return event.ok ? std::optional(transfer) : std::nullopt;
}

bool Broadcaster::abort_slowest() {
  const auto aborted = queue_.abort_slowest();
  if (!aborted) {
    return false;
  }
  const auto ticket = std::find_if(transfers_.begin(), transfers_.end(), [&](const auto& entry) {
    return entry.second.seat == aborted->seat;
  });
  out_.emit(AbortTransfer{*roster_.find(aborted->seat)->conn, ticket->first});
  transfers_.erase(ticket);
  out_.free_all(aborted->free);
  return true;
}

}  // namespace yeto::sync
