// SPDX-License-Identifier: Apache-2.0
#include "yeto/store/shared_folder.h"

#include <gtest/gtest.h>

#include <future>

#include "yeto/base/folder_testing.h"
#include "yeto/store/remote_store.h"

namespace yeto::store {
namespace {

TEST(SharedFolderTest, AHungCallIsGivenUpAndTheStoreWorksAgainWhenItEnds) {
  const testing::TemporaryFolder root;
  std::promise<void> mount_is_back;
  const auto hang = [back = mount_is_back.get_future().share()](auto, const auto&) {
    back.wait();
    return Status(Unit{});
  };
  std::shared_ptr<SharedFolder> store;
  while (!store) {  // A busy machine may miss so short a deadline.
    store = SharedFolder::open(root.path(), kSecond / 10, hang).value_or(nullptr);
  }
  EXPECT_EQ(store->put("a", "1", PutMode::kReplace).error().code, ErrorCode::kTimeout);
  EXPECT_EQ(store->list().error().code, ErrorCode::kTimeout);
  mount_is_back.set_value();
  while (!store->list()) {
    std::this_thread::yield();
  }
  EXPECT_EQ(read_text_file(root.path() / "a").value(), "1");
}

TEST(SharedFolderTest, FilesAreCopiedAndThoseOfOthersStay) {
  const testing::TemporaryFolder root;
  const auto store = open_store((root.path() / "store").string()).value();
  const std::filesystem::path notes = root.path() / "store" / ".notes.tmp";
  ASSERT_TRUE(write_file_atomic(notes, "abc"));
  ASSERT_TRUE(store->remove_unfinished());
  ASSERT_TRUE(store->upload("a", notes, 3));
  EXPECT_FALSE(store->put("a", "other", PutMode::kCreate).value());
  const std::filesystem::path back = root.path() / "new" / "a";
  EXPECT_EQ(download_file(*store, "a", back, 2).error().code, ErrorCode::kData);
  EXPECT_EQ(download_file(*store, "b", back, 3).error().code, ErrorCode::kNotFound);
  ASSERT_TRUE(download_file(*store, "a", back, 3));
  EXPECT_EQ(read_text_file(back).value(), "abc");
}

}  // namespace
}  // namespace yeto::store
