// SPDX-License-Identifier: Apache-2.0
// Goal: a token cache is whole or not there, equal rows give equal bytes, and no file, however
// damaged, is read wrongly or crashes the reader. Method: round trips, faults and deaths before
// each file operation, every byte of the header changed, sealed again and not.
#include <gtest/gtest.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <fstream>

#include "yeto/base/files.h"
#include "yeto/data/tokens/cache_header.h"
#include "yeto/data/tokens/cache_testing.h"
#include "yeto/data/tokens/held_out.h"
#include "yeto/data/tokens/numpy_permutation.h"

namespace yeto::data {
namespace {

namespace fs = std::filesystem;
using namespace testing_caches;

std::vector<Row> three_rows() {
  std::vector<Row> rows{row_of(1, 5, 2), row_of(2, 3, 0), row_of(7, 9, 9)};
  rows[0].spans = {{1, 2, 0.5F}, {3, 5, 1.0F}};
  rows[1].completion = true;
  rows[2].validation = true;
  return rows;
}

std::vector<fs::path> files_of(const Folder& folder) {
  std::vector<fs::path> out;
  for (const auto& entry : fs::directory_iterator(folder.path())) {
    out.push_back(entry.path());
  }
  return out;
}

std::string content(const fs::path& path) { return *read_text_file(path); }

// Replaces a file's bytes and forgets that it was checked.
void replace(const fs::path& path, std::string_view bytes) {
  std::ofstream(path, std::ios::binary | std::ios::trunc) << bytes;
  fs::remove(check_stamp(path));
}

class TokenCacheTest : public testing::Test {
 protected:
  Folder folder_;
  const fs::path path_ = folder_.path() / "a.ytc";
};

TEST_F(TokenCacheTest, ItsDigestIsOfTheRowsAndNotOfHowTheyWereMade) {
  std::vector<Row> rows = three_rows();
  const Sha256 digest = make_cache(folder_, rows)->digest();
  CacheOptions newer = options_of(1000);
  newer.key[0] = 9;
  const auto writer = TokenCacheWriter::create(path_, newer).value();
  for (const Row& row : rows) {
    ASSERT_TRUE(writer->add(row.view()));
  }
  ASSERT_TRUE(writer->publish(R"({"versions": "newer"})"));
  EXPECT_EQ(TokenCache::open(path_).value()->digest(), digest);
  rows[0].spans[0].weight = 1.0F;
  EXPECT_NE(make_cache(folder_, rows)->digest(), digest);
}

TEST_F(TokenCacheTest, GivesBackWhatWasWritten) {
  for (const std::uint32_t vocabulary : {1000U, 65536U, 65537U, 1U << 31U}) {
    CacheOptions options = options_of(vocabulary);
    options.begin_id = 37;
    options.key[0] = 9;
    const std::vector<Row> rows = three_rows();
    const auto cache = make_cache(folder_, rows, options);
    EXPECT_EQ(cache->counts(), (CacheCounts{3, 17, 5, 9}));
    EXPECT_EQ(cache->vocabulary(), vocabulary);
    EXPECT_EQ(cache->key(), options.key);
    EXPECT_EQ(cache->meta(), kMeta);
    for (std::size_t i = 0; i < rows.size(); ++i) {
      const RowEntry& entry = cache->rows()[i];
      std::vector<std::int32_t> ids(entry.tokens);
      cache->copy_ids(entry, 0, ids);
      EXPECT_TRUE(std::equal(ids.begin(), ids.end(), rows[i].ids.begin(), rows[i].ids.end()));
      EXPECT_TRUE(std::ranges::equal(cache->spans(entry), rows[i].spans));
      EXPECT_EQ(SourceRow::unpack(entry.source_row).row, rows[i].number);
    }
    EXPECT_EQ(cache->rows()[0].flags, kBeginTokenRow);
    EXPECT_EQ(cache->rows()[1].flags, kCompletionRow);
    EXPECT_EQ(cache->rows()[2].flags, kValidationRow);
    EXPECT_EQ(cache->rows()[0].weight_sum, 2.5);
    EXPECT_EQ(cache->rows()[1].targets, 2U) << "nothing predicts the first token";
    EXPECT_EQ(cache->place(cache->rows()[2]), "a.jsonl:7");
  }
}

TEST_F(TokenCacheTest, EqualRowsGiveEqualBytes) {
  const auto first = folder_.path() / "1.ytc";
  ASSERT_TRUE(write_cache(first, three_rows(), options_of(1000)));
  // The same, with the row that is held out known at the end only.
  const auto second = folder_.path() / "2.ytc";
  auto writer = *TokenCacheWriter::create(second, options_of(1000));
  for (Row& row : three_rows()) {
    row.validation = false;
    ASSERT_TRUE(writer->add(row.view()));
  }
  const std::uint64_t held_out[] = {2};
  ASSERT_EQ(writer->publish(kMeta, held_out), true);
  EXPECT_EQ(content(first), content(second));
  EXPECT_EQ(hex(sha256(as_bytes_view(content(first)))),
            "9cf4c3e95b55d5ea23ea47471560c7d6fd2dd8a9adecfc3da63f480ef9bc088d");
}

TEST_F(TokenCacheTest, AnExistingCacheStands) {
  ASSERT_EQ(*write_cache(path_, three_rows(), options_of(1000)), true);
  const std::string before = content(path_);
  EXPECT_EQ(*write_cache(path_, {row_of(1, 5, 2)}, options_of(1000)), false);
  EXPECT_EQ(content(path_), before);
  EXPECT_EQ(files_of(folder_).size(), 1U);
}

TEST_F(TokenCacheTest, RowsThatBreakTheRulesAreRefusedAndTheOthersStay) {
  auto writer = *TokenCacheWriter::create(path_, options_of(10));
  const auto refused = [&](const Row& row) {
    const Status added = writer->add(row.view());
    return !added && added.error().code == ErrorCode::kData;
  };
  Row row = row_of(1, 5, 2, 10);
  EXPECT_TRUE(refused(Row{}));
  for (const Span span : {Span{2, 2, 1}, Span{4, 6, 1}, Span{2, 3, 0}, Span{2, 3, 1.5}}) {
    row.spans = {span};
    EXPECT_TRUE(refused(row));
  }
  row.spans = {{2, 4, 1}, {3, 5, 1}};
  EXPECT_TRUE(refused(row));
  row = row_of(1, 5, 2, 10);
  EXPECT_TRUE(writer->add(row.view()));
  row.ids[3] = 10;
  EXPECT_TRUE(refused(row));
  EXPECT_EQ(*writer->publish("{}"), true);
  EXPECT_EQ((*TokenCache::open(path_))->counts().rows, 1U);
}

// The steps of a writer, one after the other; `act` is called before the chosen one.
CacheOptions stop_before(int chosen, int& steps, std::function<Status()> act) {
  CacheOptions options = options_of(1000);
  options.before_step = [chosen, &steps, act](std::string_view) {
    return steps++ == chosen ? act() : Status(Unit{});
  };
  return options;
}

TEST_F(TokenCacheTest, AFullDiskAtAnyStepLeavesNothing) {
  int steps = 0;
  ASSERT_TRUE(write_cache(path_, three_rows(), stop_before(-1, steps, {})));
  fs::remove(path_);
  const int all = steps;
  EXPECT_GE(all, 9);
  for (int chosen = 0; chosen < all; ++chosen) {
    steps = 0;
    const auto full = [] { return Status(fail(ErrorCode::kIo, "no space left on device")); };
    const Result<bool> written = write_cache(path_, three_rows(), stop_before(chosen, steps, full));
    ASSERT_FALSE(written);
    EXPECT_EQ(written.error().what, "no space left on device");
    // After its publication a file stands, whatever the folder's sync says.
    EXPECT_EQ(files_of(folder_).size(), chosen == all - 1 ? 1U : 0U) << "step " << chosen;
  }
}

TEST_F(TokenCacheTest, ABuilderKilledAtAnyStepLeavesNothingUnderTheFinalName) {
  for (int chosen = 0, status = 1; status != 0; ++chosen) {
    const pid_t child = ::fork();
    if (child == 0) {
      int steps = 0;
      const auto die = []() -> Status { ::_exit(1); };
      ::_exit(write_cache(path_, three_rows(), stop_before(chosen, steps, die)) ? 0 : 2);
    }
    ASSERT_EQ(::waitpid(child, &status, 0), child);
    ASSERT_TRUE(WIFEXITED(status) && WEXITSTATUS(status) != 2);
    if (fs::exists(path_)) {
      EXPECT_TRUE(TokenCache::open(path_)) << "step " << chosen;
      fs::remove(path_);
      fs::remove(check_stamp(path_));
    }
    for (const fs::path& left : files_of(folder_)) {
      EXPECT_TRUE(unfinished_cache(left)) << left;
      fs::remove(left);
    }
  }
}

TEST_F(TokenCacheTest, ContentIsCheckedOncePerMachineAndAfterEachChange) {
  ASSERT_TRUE(write_cache(path_, three_rows(), options_of(1000)));
  ASSERT_TRUE(TokenCache::open(path_));
  const std::string stamp = content(check_stamp(path_));
  ASSERT_TRUE(TokenCache::open(path_));
  EXPECT_EQ(content(check_stamp(path_)), stamp);
  std::string bytes = content(path_);
  bytes[kPage] ^= 1;  // the first id
  const fs::path other = folder_.path() / "other";
  std::ofstream(other, std::ios::binary) << bytes;
  fs::rename(other, path_);
  const auto damaged = TokenCache::open(path_);
  ASSERT_FALSE(damaged);
  EXPECT_EQ(damaged.error().code, ErrorCode::kDamaged);
  EXPECT_NE(damaged.error().what.find("section 2"), std::string::npos) << damaged.error().text();
}

TEST_F(TokenCacheTest, EveryChangedByteOfTheHeaderIsFound) {
  ASSERT_TRUE(write_cache(path_, three_rows(), options_of(1000)));
  const std::string good = content(path_);
  for (std::size_t at = 0; at < kPage; at += at < 400 ? 1 : 97) {
    std::string bytes = good;
    bytes[at] ^= 0x41;
    replace(path_, bytes);
    const auto opened = TokenCache::open(path_);
    ASSERT_FALSE(opened) << "byte " << at;
    EXPECT_EQ(opened.error().code, ErrorCode::kDamaged);
  }
}

// Sizes, offsets and counts that a checksum does not protect against: the header is sealed again.
TEST_F(TokenCacheTest, AWrongHeaderWithARightChecksumNeverCrashesTheReader) {
  ASSERT_TRUE(write_cache(path_, three_rows(), options_of(1000)));
  const std::string good = content(path_);
  Rng rng(21);
  for (std::size_t at = 8; at < 312; at += 4) {
    for (const std::uint32_t value :
         {0U, 1U, 0xffffffffU, 0x7fffffffU, static_cast<std::uint32_t>(rng.next())}) {
      Bytes page(good.begin(), good.begin() + kPage);
      std::memcpy(page.data() + at, &value, sizeof value);
      seal_header(page);
      if (std::equal(page.begin(), page.end(), as_bytes_view(good).begin())) {
        continue;
      }
      replace(path_, std::string(page.begin(), page.end()) + good.substr(kPage));
      const bool is_key = at >= 56 && at < 88;  // which says nothing about the rest
      EXPECT_EQ(TokenCache::open(path_).has_value(), is_key) << "bytes " << at << ", " << value;
    }
  }
}

TEST_F(TokenCacheTest, ATruncatedFileIsRefused) {
  ASSERT_TRUE(write_cache(path_, three_rows(), options_of(1000)));
  const std::string good = content(path_);
  for (const std::size_t bytes :
       {std::size_t{0}, std::size_t{8}, kPage - 1, kPage, 2 * kPage, 3 * kPage, 4 * kPage}) {
    ASSERT_LT(bytes, good.size());
    replace(path_, good.substr(0, bytes));
    EXPECT_FALSE(TokenCache::open(path_)) << bytes;
  }
  fs::remove(path_);
  EXPECT_EQ(TokenCache::open(path_).error().code, ErrorCode::kNotFound);
}

Sha256 digest_of(std::uint64_t row) {
  return sha256(as_bytes_view(std::span<const std::uint64_t>(&row, 1)));
}

TEST(HeldOutTest, MembershipDependsOnTheRowAndTheSeedAlone) {
  // struct.unpack("<Q", sha256(b"yeto-val-1" + struct.pack("<Q", 5) + bytes(32)).digest()[:8])
  EXPECT_EQ(held_out_key(Sha256{}, 5), 9299987842170057268U);
  EXPECT_NE(held_out_key(digest_of(1), 5), held_out_key(digest_of(1), 6));
  EXPECT_TRUE(held_out_by_fraction(~std::uint64_t{0}, 1.0));
  EXPECT_FALSE(held_out_by_fraction(0, 0.0));
  EXPECT_TRUE(held_out_by_fraction((std::uint64_t{1} << 63) - 1, 0.5));
  EXPECT_FALSE(held_out_by_fraction(std::uint64_t{1} << 63, 0.5));
}

TEST(HeldOutTest, TheSmallestKeysAreHeldOutAndEqualRowsStayTogether) {
  std::vector<std::pair<std::uint64_t, std::uint64_t>> all;
  SmallestKeys smallest(10);
  for (std::uint64_t row = 0; row < 1000; ++row) {
    const std::uint64_t key = held_out_key(digest_of(row % 300), 0);  // each row up to four times
    smallest.add(key, row);
    all.emplace_back(key, row);
  }
  std::sort(all.begin(), all.end());
  std::vector<std::uint64_t> expected;
  for (const auto& [key, row] : all) {
    if (key <= all[9].first) {
      expected.push_back(row);
    }
  }
  std::sort(expected.begin(), expected.end());
  EXPECT_EQ(smallest.rows(), expected);
  EXPECT_GE(expected.size(), 10U);
  EXPECT_TRUE(SmallestKeys(0).rows().empty());
}

// Rows that are appended never bring an old row to the other side under --val-fraction, and under
// --val-rows only make room.
TEST(HeldOutTest, AddedRowsNeverBringOldOnesIn) {
  SmallestKeys before(5);
  SmallestKeys after(5);
  for (std::uint64_t row = 0; row < 400; ++row) {
    const std::uint64_t key = held_out_key(digest_of(row), 3);
    if (row < 200) {
      before.add(key, row);
    }
    after.add(key, row);
  }
  const std::vector<std::uint64_t> old = before.rows();
  for (const std::uint64_t row : after.rows()) {
    EXPECT_TRUE(row >= 200 || std::find(old.begin(), old.end(), row) != old.end());
  }
}

TEST(HeldOut, TheShuffleIsThatOfNumpy) {
  using Order = std::vector<std::uint32_t>;
  EXPECT_EQ(numpy_permutation(42, 12), (Order{0, 7, 6, 9, 11, 3, 5, 2, 4, 10, 1, 8}));
  EXPECT_EQ(numpy_permutation(5'000'000'000, 9), (Order{8, 1, 4, 0, 7, 3, 6, 5, 2}));
}

}  // namespace
}  // namespace yeto::data
