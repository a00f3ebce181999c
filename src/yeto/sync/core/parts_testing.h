// SPDX-License-Identifier: Apache-2.0
// The parts of the core without a Core, for tests that drive one of them.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "yeto/sync/core/core_world.h"

namespace yeto::sync {

class PartTest : public ::testing::Test, public StateSource {
 public:
  CoreState state() const override {
    CoreState saved;
    saved.global_step = model.global_step;
    saved.final = ending.is_past_training();
    return saved;
  }

 protected:
  // The island's connection is its seat + 1.
  Member& join(Seat seat) {
    wire::Hello hello;
    hello.run_id = "run";
    hello.seat = seat;
    hello.incarnation = 1;
    hello.layout = test_layout(1).fingerprint();
    roster.admit(hello, seat + 1, true, {1}, out.now());
    return *roster.find(seat);
  }
  void set_layout() {
    model.set_layout(options, test_layout(1));
    model.initialised = true;
    broadcaster.on_layout();
    budget.set_sizes(buffer_sizes(*model.layout, CodecId::kF32, CodecId::kF32, 1));
  }
  // These two take all actions since the last call, and return those of one type.
  template <class T>
  std::vector<T> actions() {
    std::vector<T> found;
    for (const Action& action : out.take()) {
      if (const T* it = std::get_if<T>(&action)) {
        found.push_back(*it);
      }
    }
    return found;
  }
  template <class T>
  std::vector<T> messages() {
    std::vector<T> found;
    for (const Send& send : actions<Send>()) {
      if (const T* it = std::get_if<T>(&send.message)) {
        found.push_back(*it);
      }
    }
    return found;
  }
  void answer_checkpoint(bool ok) {
    ASSERT_TRUE(checkpoints.on_written({actions<Checkpoint>().at(0).job, ok, ok ? "" : "full"}));
  }

  CoreOptions options = options_for(1);
  Outbox out{0};
  Roster roster{RosterOptions{.run_id = "run"}};
  GlobalModel model;
  std::set<ConnId> observers;
  BufferBudget budget{options};
  Broadcaster broadcaster{options.term, out, roster, model};
  Checkpoints checkpoints{options.checkpoint_every, out};
  RowLedger rows{options, false, out, roster, checkpoints};
  Ending ending{options, out, roster, model, checkpoints, observers};
  FixedRoster fixed_roster{options, roster};
  Startup startup{options, 1, out, ending, fixed_roster};
  const LiveTest all_live = [](const Member&) { return true; };
};

}  // namespace yeto::sync
