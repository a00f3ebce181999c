// SPDX-License-Identifier: Apache-2.0
// A folder is replaced whole or not at all, and only missing bytes travel. The source is a string
// that is read one byte at a time.
#include "yeto/store/transfer.h"

#include <gtest/gtest.h>

#include "yeto/base/folder_testing.h"

namespace yeto::store {
namespace {

struct Transfer : ::testing::Test {
  // Returns the bytes that were read, and stops after `limit` of them.
  std::string send(const std::map<std::string, std::string>& contents, std::size_t limit = 99) {
    std::vector<FolderManifest::File> files;
    std::string stream;
    for (const auto& [name, text] : contents) {
      files.push_back({name, text.size(), hex(sha256(as_bytes_view(text)))});
      stream += text;
    }
    std::string sent;
    const StreamSource source(FolderManifest::of("list", stream, files).value(),
                              [&](std::uint64_t position) {
                                sent += stream.at(position) == '?' ? '!' : stream.at(position);
                                return std::string(1, sent.back());
                              });
    FolderTarget target(folder / "copy", folder / "draft");
    outcome = transfer(source, target, [&](std::uint64_t) { return sent.size() < limit; });
    return sent;
  }
  std::string copied(const char* name) const {
    return read_text_file(folder / "copy" / name).value_or("missing");
  }

  testing::TemporaryFolder folder;
  Status outcome;
};

TEST_F(Transfer, SkipsUnchangedFilesAndDropsUnlistedOnes) {
  EXPECT_EQ(send({{"a", "12"}, {"b", "34"}, {"c", "5"}, {"sub/d", ""}}), "12345");
  EXPECT_EQ(send({{"a", "12"}, {"b", "xy"}, {"sub/d", ""}}), "xy");
  EXPECT_EQ(copied("a") + copied("b") + copied("sub/d"), "12xy");
  EXPECT_EQ(copied("c"), "missing");
}

TEST_F(Transfer, ContinuesInsideAFileAndKeepsTheOldCopyMeanwhile) {
  send({{"a", "12"}});
  EXPECT_EQ(send({{"a", "12345"}}, 3), "123");
  EXPECT_EQ(copied("a"), "12");
  EXPECT_EQ(copied("list"), "12");
  EXPECT_EQ(send({{"a", "12345"}}), "45");
  EXPECT_EQ(copied("a"), "12345");
}

TEST_F(Transfer, StartsAFileAgainIfTheDraftIsOfAnotherVersion) {
  send({{"a", "123"}}, 2);
  send({{"a", "xyz"}});
  EXPECT_EQ(copied("a"), "xyz");
}

TEST_F(Transfer, RepairsADamagedCopyAndRefusesDamagedBytes) {
  send({{"a", "12"}});
  ASSERT_TRUE(write_file_atomic(folder / "copy/a", "13"));
  EXPECT_EQ(send({{"a", "12"}}), "12");
  send({{"a", "1?"}});
  ASSERT_FALSE(outcome);
  EXPECT_EQ(outcome.error().code, ErrorCode::kDamaged);
  EXPECT_EQ(copied("a"), "12");
}

TEST_F(Transfer, RefusesNamesThatCollideOrLeaveTheFolder) {
  for (const char* name : {"a", "list", "../b", "/b", ""}) {
    EXPECT_FALSE(FolderManifest::of("list", "", {{"a", 1, ""}, {name, 1, ""}})) << name;
  }
}

}  // namespace
}  // namespace yeto::store
