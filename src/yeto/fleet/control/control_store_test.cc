// SPDX-License-Identifier: Apache-2.0
// Goal: one controller acts, and the next knows all that it has asked for. Method: controllers with
// folders of their own, and one store.
#include "yeto/fleet/control/control_store.h"

#include <gtest/gtest.h>

#include <list>

#include "yeto/base/folder_testing.h"
#include "yeto/fleet/relay/files.h"

namespace yeto::fleet {
namespace {

using Depth = ControlStore::Depth;

struct Party {
  explicit Party(std::shared_ptr<store::ObjectStore> objects)
      : store(std::move(objects), paths, 0) {}
  testing::TemporaryFolder folder;
  RunPaths paths{folder.path()};
  ControlStore store;
};

TEST(ControlStore, FB22K14TheOlderControllerIsFencedAndItsWritesDoNotCount) {
  const auto objects = std::make_shared<store::MemoryStore>();
  Party first(objects), second(objects), reader(objects);
  ASSERT_TRUE(first.store.take() && put_file(first.paths.journal(), "rent a\n") &&
              first.store.push(Depth::kState));
  ASSERT_TRUE(second.store.take());
  EXPECT_EQ(read_text_file(second.paths.journal()).value(), "rent a\n");
  ASSERT_TRUE(append_to(first.paths.journal(), "rent b\n"));
  EXPECT_FALSE(first.store.push(Depth::kState));
  EXPECT_TRUE(first.store.fenced() && !second.store.fenced());
  EXPECT_GT(reader.store.pull(Depth::kLogs, reader.paths.state_json()).value(), 0);
  EXPECT_EQ(read_text_file(reader.paths.journal()).value(), "rent a\n");
}

TEST(ControlStore, TheResultOfBeforeAResumeIsNotTakenForTheNewOne) {
  const auto objects = std::make_shared<store::MemoryStore>();
  Party first(objects), reader(objects);
  const auto weights = [](const RunPaths& paths) { return paths.artifacts() / "weights"; };
  ASSERT_TRUE(first.store.take() && put_file(weights(first.paths), "old") &&
              first.store.push(Depth::kResult));
  ControlStore resumed(objects, first.paths, 1);
  const ControlStore resumed_reader(objects, reader.paths, 1);
  ASSERT_TRUE(resumed.take() && resumed_reader.pull(Depth::kResult, reader.paths.state_json()));
  EXPECT_FALSE(read_text_file(weights(reader.paths)));
  ASSERT_TRUE(put_file(weights(first.paths), "new") && resumed.push(Depth::kResult) &&
              resumed_reader.pull(Depth::kResult, reader.paths.state_json()));
  EXPECT_EQ(read_text_file(weights(reader.paths)), "new");
}

TEST(ControlStore, K14OfThoseWhoRaceOneIsLeft) {
  const auto objects = std::make_shared<store::MemoryStore>();
  std::list<Party> parties;
  {
    std::vector<JoiningThread> threads;
    for (int i = 0; i < 8; ++i) {
      threads.emplace_back(
          [&party = parties.emplace_back(objects)] { static_cast<void>(party.store.take()); });
    }
  }
  EXPECT_EQ(std::ranges::count_if(
                parties, [](Party& party) { return party.store.push(Depth::kState).has_value(); }),
            1);
}

TEST(ControlStore, WhatAStoreHasMissedComesLaterAndKeysNeverDo) {
  const testing::TemporaryFolder place;
  bool away = false;
  const auto objects = store::LocalFolder::open(place.path(), [&](auto, const auto&) {
                         return away ? fail(ErrorCode::kIo, "away") : Status(Unit{});
                       }).value();
  Party head(objects), reader(objects);
  ASSERT_TRUE(head.store.take() && put_file(head.paths.artifacts() / "a_b.json", "x") &&
              put_file(head.paths.private_key("ca"), "k"));
  away = true;
  EXPECT_FALSE(head.store.push(Depth::kResult) || head.store.fenced());
  away = false;
  ASSERT_TRUE(head.store.push(Depth::kResult) &&
              reader.store.pull(Depth::kResult, reader.paths.state_json()));
  EXPECT_EQ(read_text_file(reader.paths.artifacts() / "a_b.json").value(), "x");
  EXPECT_EQ(objects->list().value().size(), 3U) << "epoch, lease, artifact";
}

}  // namespace
}  // namespace yeto::fleet
