// SPDX-License-Identifier: Apache-2.0
#include <gtest/gtest.h>

#include "yeto/sync/core/core_world.h"

namespace yeto::sync {
namespace {

struct FleetNoteTest : ::testing::Test {
  using Text = std::vector<std::uint8_t>;
  void send(Seat seat, wire::Note note = {}) {
    world.give(MessageArrived{islands[seat]->conn, std::move(note)});
  }

  World world{options_for(3)};
  std::vector<TestLearner*> islands = world.start(3);
};

TEST_F(FleetNoteTest, TheLowestSubscriberWritesUntilItIsGone) {
  send(2);
  send(1);
  EXPECT_EQ(islands[0]->note.term, 0U);
  EXPECT_EQ(islands[2]->note.writer, 1U);
  world.disconnect(*islands[1]);
  EXPECT_EQ(islands[2]->note.writer, 2U);
}

TEST_F(FleetNoteTest, OnlyTheNextRevisionOfThisTermReplacesIt) {
  send(0, {.term = 1, .revision = 1, .text = {1}});
  send(1, {.term = 1, .revision = 1, .text = {2}});
  send(1, {.term = 7, .revision = 2, .text = {3}});
  EXPECT_EQ(islands[1]->note.text, Text{1});
}

TEST_F(FleetNoteTest, ItIsDurableOnlyAfterItsCheckpoint) {
  world.hold_checkpoints = true;
  send(0, {.term = 1, .revision = 1, .durable = 1, .text = {1}});
  EXPECT_EQ(islands[0]->note.durable, 0);
  world.release_held();
  EXPECT_EQ(islands[0]->note.durable, 1);
  EXPECT_EQ(world.checkpoints.back().note, Text{1});
}

}  // namespace
}  // namespace yeto::sync
