// SPDX-License-Identifier: Apache-2.0
#include "yeto/sync/core/fleet_note.h"

namespace yeto::sync {

void FleetNote::take(const Member& member, const wire::Note& note) {
  readers_[member.seat] = {*member.conn, {}};
  if (note.term != term_ || note.revision != revision_ + 1) {
    return;
  }
  revision_ = note.revision;
  text_ = note.text;
  checkpoint_ = checkpoints_.ordered_count() + 1;
  checkpoints_.mark_changed();
  if (note.durable != 0) {
    checkpoints_.hurry();
  }
}

// The writer is the lowest reader that still trains. One that takes turns has old weights, so it
// gives way, but not to a guest, whose versions the run would not take.
void FleetNote::send(const LiveTest& is_live) {
  if (readers_.empty()) {
    return;
  }
  std::erase_if(readers_, [&](const auto& entry) {
    const Member& member = *roster_.find(entry.first);
    return !member.present() || member.done || member.conn != entry.second.conn;
  });
  wire::Note note{.term = term_, .revision = revision_, .text = text_};
  // A failed checkpoint counts too, because a full disk must not hold up the islands.
  note.durable = checkpoints_.finished_count() >= checkpoint_ ? 1 : 0;
  const auto rank = [](const Member& it) { return std::pair(it.profile.is_guest, it.takes_turns); };
  for (const auto& [seat, reader] : readers_) {
    if (const Member& member = *roster_.find(seat);
        is_live(member) && !member.limit &&
        (note.writer == wire::kNoSeat || rank(member) < rank(*roster_.find(note.writer)))) {
      note.writer = seat;
    }
  }
  for (auto& [seat, reader] : readers_) {
    if (reader.told != note) {
      reader.told = note;
      out_.emit(Send{reader.conn, note});
    }
  }
}

}  // namespace yeto::sync
