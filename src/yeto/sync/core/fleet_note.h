// SPDX-License-Identifier: Apache-2.0
// FleetNote: a text that the islands share. It is saved with the weights, so after any restart the
// two belong together.
#pragma once

#include <map>
#include <utility>
#include <vector>

#include "yeto/sync/core/checkpoints.h"
#include "yeto/sync/session/roster.h"

namespace yeto::sync {

class FleetNote {
 public:
  FleetNote(std::uint64_t term, Outbox& out, const Roster& roster, Checkpoints& checkpoints)
      : term_(term), out_(out), roster_(roster), checkpoints_(checkpoints) {}
  void restore(std::vector<std::uint8_t> text) { text_ = std::move(text); }
  const std::vector<std::uint8_t>& text() const { return text_; }

  // Makes the member a reader, and takes its text if that is the next revision.
  void take(const Member& member, const wire::Note& note);
  void send(const LiveTest& is_live);

 private:
  struct Reader {
    ConnId conn = 0;
    wire::Note told;
  };

  const std::uint64_t term_;
  Outbox& out_;
  const Roster& roster_;
  Checkpoints& checkpoints_;
  std::vector<std::uint8_t> text_;
  std::uint64_t revision_ = 0;    // Counts the changes in this term.
  std::uint64_t checkpoint_ = 0;  // The number of the first checkpoint that holds this revision.
  std::map<Seat, Reader> readers_;
};

}  // namespace yeto::sync
