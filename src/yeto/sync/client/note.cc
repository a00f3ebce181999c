// SPDX-License-Identifier: Apache-2.0
// This island's copy of its fleet's note.
#include <utility>

#include "yeto/sync/client/client.h"

namespace yeto::sync::client {

void Client::subscribe_to_note(Actions& out) {
  note_.reset();
  if (options_.follows_note) {
    out.emplace_back(Send{note_.emplace()});
  }
}

void Client::receive(const wire::Note& note, Actions& /*out*/) {
  // An earlier revision was sent before this island's own had arrived.
  if (note_ && note.revision >= note_->revision) {
    note_ = note;
  }
}

std::optional<wire::Note> Client::note() const {
  const bool matches_weights = connected_ && ready();
  return note_ && !matches_weights ? wire::Note{} : note_;
}

bool Client::write_note(wire::Note note) {
  if (!note_ || !connected_ || note.term != note_->term || note.revision != note_->revision + 1) {
    return false;
  }
  note.writer = note_->writer;
  note.durable = 0;
  note_ = std::move(note);
  return true;
}

}  // namespace yeto::sync::client
