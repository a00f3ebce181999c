// SPDX-License-Identifier: Apache-2.0
// Goal: no sample is longer than the limit under any policy, what is cut keeps what teaches, and
// what is lost is counted with its reason. Method: rows whose ids tell their place, seen through
// the arrays that a model gets.
#include <gtest/gtest.h>

#include <algorithm>
#include <numeric>

#include "yeto/data/plan/plan.h"
#include "yeto/data/tokens/cache_testing.h"

namespace yeto::data {
namespace {

using namespace testing_caches;

// What a model gets of one sample.
struct Seen {
  std::vector<std::int32_t> ids;
  std::vector<float> weights;
  std::vector<std::int32_t> targets() const {
    std::vector<std::int32_t> out;
    for (std::size_t i = 0; i < ids.size(); ++i) {
      if (weights[i] > 0) {
        out.push_back(ids[i]);
      }
    }
    return out;
  }
};

Seen see(const Samples& samples, std::uint32_t index) {
  const Sample& sample = samples.all()[index];
  Bin bin;
  bin.pieces = {{0, 0, index}};
  bin.tokens = sample.tokens;
  Seen out{std::vector<std::int32_t>(bin.tokens), std::vector<float>(bin.tokens)};
  std::vector<std::int32_t> positions(bin.tokens);
  std::vector<std::int32_t> ends(2);
  materialise(samples, bin, {out.ids, out.weights, positions, ends});
  EXPECT_EQ(out.targets().size(), sample.targets);
  EXPECT_EQ(std::accumulate(out.weights.begin(), out.weights.end(), 0.0),
            samples.weight_sum(sample));
  return out;
}

// Row of ids 0, 1, 2, … with one answer.
Row counting(std::uint32_t tokens, std::uint32_t from, std::uint32_t to) {
  Row row = row_of(0, tokens, tokens, 20'000);
  row.spans = {{from, to, 1.0F}};
  return row;
}

std::vector<std::int32_t> numbers(std::int32_t from, std::int32_t to) {
  std::vector<std::int32_t> out(static_cast<std::size_t>(to - from));
  std::iota(out.begin(), out.end(), from);
  return out;
}

class SamplesTest : public testing::Test {
 protected:
  Result<std::shared_ptr<const Samples>> make(const std::vector<Row>& rows, std::uint32_t seq_len,
                                              Overlong overlong, bool has_begin = false) {
    CacheOptions options = options_of(20'000);
    if (has_begin) {
      options.begin_id = 0;
    }
    return Samples::make(make_cache(folder_, rows, options), {seq_len, overlong, false, {}});
  }
  std::uint64_t lost(const Samples& samples, Loss loss) const {
    return samples.report().lost[static_cast<std::size_t>(loss)];
  }
  Folder folder_;
};

TEST_F(SamplesTest, ALongPromptIsDroppedByDefaultAndLeftKeepsQuestionAndAnswer) {
  const std::vector<Row> rows{counting(9010, 9000, 9010), counting(100, 50, 100)};
  const auto dropped = *make(rows, 4096, Overlong::kDrop);
  EXPECT_EQ(dropped->all().size(), 1U);
  EXPECT_EQ(lost(*dropped, Loss::kTooLong), 1U);
  EXPECT_EQ(dropped->report().listed[0], std::vector<std::string>{"a.jsonl:0"});
  const Seen left = see(**make(rows, 4096, Overlong::kLeft), 0);
  EXPECT_EQ(left.ids, numbers(9010 - 4096, 9010));
  EXPECT_EQ(left.targets(), numbers(9000, 9010));
}

TEST_F(SamplesTest, LeftKeepsTheBeginTokenAndLeavesWhatFollowsTheLastAnswer) {
  const Seen seen = see(**make({counting(50, 30, 40)}, 16, Overlong::kLeft, true), 0);
  std::vector<std::int32_t> expected = numbers(24, 40);
  expected[0] = 0;
  EXPECT_EQ(seen.ids, expected);
  EXPECT_EQ(seen.targets(), numbers(30, 40));
}

TEST_F(SamplesTest, AnAnswerThatAloneExceedsTheLimitDropsTheRow) {
  const std::vector<Row> rows{counting(50, 30, 46), counting(50, 30, 47)};
  const auto samples = *make(rows, 16, Overlong::kLeft);
  EXPECT_EQ(samples->all().size(), 1U);
  EXPECT_EQ(lost(*samples, Loss::kAnswerLong), 1U);
  EXPECT_FALSE(make(rows, 16, Overlong::kLeft, true)) << "the begin token takes a place";
  // Reasoning, call and answer of one turn belong together.
  Row turn = counting(50, 30, 40);
  turn.spans.push_back({40, 47, 0.5F});
  EXPECT_FALSE(make({turn}, 16, Overlong::kLeft));
}

TEST_F(SamplesTest, APromptThatAloneExceedsTheLimitDropsTheRow) {
  Row row = counting(40, 17, 20);
  row.completion = true;
  const auto samples = *make({row, counting(40, 17, 20)}, 16, Overlong::kLeft);
  EXPECT_EQ(lost(*samples, Loss::kPromptLong), 1U);
  ASSERT_EQ(samples->all().size(), 1U) << "a conversation only loses its head";
  row.spans = {{16, 20, 1.0F}};
  const Seen seen = see(**make({row}, 16, Overlong::kLeft), 0);
  EXPECT_EQ(seen.ids, numbers(4, 20)) << "the head of the prompt is cut";
  for (const Overlong overlong : {Overlong::kDrop, Overlong::kRight}) {
    const auto none = make({row}, 16, overlong);
    ASSERT_FALSE(none);
    EXPECT_EQ(none.error().code, ErrorCode::kData);
  }
}

TEST_F(SamplesTest, ATextKeepsItsEnd) {
  const Seen seen = see(**make({counting(50, 0, 50)}, 16, Overlong::kLeft), 0);
  EXPECT_EQ(seen.ids, numbers(34, 50));
  EXPECT_EQ(seen.targets(), numbers(35, 50));
}

TEST_F(SamplesTest, RightKeepsTheFirstTokensAndListsRowsWithoutTarget) {
  const auto samples = *make({counting(50, 5, 50), counting(50, 16, 50)}, 16, Overlong::kRight);
  EXPECT_EQ(see(*samples, 0).targets(), numbers(5, 16));
  EXPECT_EQ(samples->all().size(), 1U);
  EXPECT_EQ(lost(*samples, Loss::kNoTarget), 1U);
}

TEST_F(SamplesTest, SplitMakesWindowsAndLeavesOutThoseWithoutTarget) {
  const auto samples = *make({counting(50, 30, 50)}, 16, Overlong::kSplit);
  ASSERT_EQ(samples->all().size(), 3U);  // from 16, 32 and 48
  EXPECT_EQ(see(*samples, 0).ids, numbers(16, 32));
  EXPECT_EQ(see(*samples, 0).targets(), numbers(30, 32));
  EXPECT_EQ(see(*samples, 1).targets(), numbers(33, 48)) << "nothing predicts a first token";
  EXPECT_EQ(see(*samples, 2).targets(), numbers(49, 50));
}

TEST_F(SamplesTest, ErrorNamesTheRow) {
  const auto refused = make({counting(10, 5, 10), counting(50, 5, 50)}, 16, Overlong::kError);
  ASSERT_FALSE(refused);
  EXPECT_EQ(refused.error().code, ErrorCode::kData);
  EXPECT_NE(refused.error().what.find("a.jsonl:0: the row has 50 tokens"), std::string::npos);
}

TEST_F(SamplesTest, StrictRefusesARowThatHasToLeave) {
  const auto cache =
      make_cache(folder_, {counting(10, 5, 10), counting(50, 20, 50)}, options_of(20'000));
  const auto make = [&](std::uint32_t seq_len, Overlong overlong) {
    return Samples::make(cache, {seq_len, overlong, false, {}, true});
  };
  EXPECT_TRUE(make(50, Overlong::kDrop));
  EXPECT_TRUE(make(16, Overlong::kSplit)) << "cut, but still there";
  for (const Overlong overlong : {Overlong::kDrop, Overlong::kRight}) {
    const auto refused = make(16, overlong);
    ASSERT_FALSE(refused);
    EXPECT_EQ(refused.error().code, ErrorCode::kData);
    EXPECT_NE(refused.error().where.find("a.jsonl:0"), std::string::npos) << refused.error().text();
  }
}

// Rows of 300 … 12,000 tokens: quantiles, losses, and nothing above the limit.
TEST_F(SamplesTest, NothingIsAboveTheLimitUnderAnyPolicyAndLossesAreCounted) {
  Rng rng(12);
  std::vector<Row> rows;
  std::vector<std::uint32_t> lengths;
  for (int i = 0; i < 300; ++i) {
    const auto tokens = static_cast<std::uint32_t>(300 + rng.below(11'701));
    lengths.push_back(tokens);
    rows.push_back(counting(tokens, static_cast<std::uint32_t>(rng.below(tokens - 1)), tokens));
  }
  std::sort(lengths.begin(), lengths.end());
  const auto above = static_cast<std::uint64_t>(
      std::count_if(lengths.begin(), lengths.end(), [](std::uint32_t n) { return n > 2048; }));
  for (const Overlong overlong :
       {Overlong::kDrop, Overlong::kLeft, Overlong::kRight, Overlong::kSplit}) {
    const auto samples = *make(rows, 2048, overlong);
    const LengthReport& report = samples->report();
    EXPECT_EQ(report.p50, lengths[149]);
    EXPECT_EQ(report.p90, lengths[269]);
    EXPECT_EQ(report.p99, lengths[296]);
    EXPECT_EQ(report.longest, lengths.back());
    EXPECT_EQ(report.above, above);
    std::uint64_t targets = 0;
    std::vector<bool> there(rows.size(), false);
    for (std::uint32_t i = 0; i < samples->all().size(); ++i) {
      const Sample& sample = samples->all()[i];
      EXPECT_LE(sample.tokens, 2048U);
      targets += see(*samples, i).targets().size();
      there[sample.row] = true;
    }
    EXPECT_EQ(report.sample_targets, targets);
    const std::uint64_t gone = std::accumulate(report.lost.begin(), report.lost.end(), 0ULL);
    EXPECT_EQ(gone, static_cast<std::uint64_t>(std::count(there.begin(), there.end(), false)));
    EXPECT_EQ(gone == 0, overlong == Overlong::kSplit);
  }
}

TEST_F(SamplesTest, ValidationRowsAreNeverTrained) {
  std::vector<Row> rows{row_of(0, 9, 2), row_of(1, 9, 3), row_of(2, 9, 4)};
  rows[1].validation = true;
  rows[2].source = 1;
  const auto cache = make_cache(folder_, rows);
  const auto train = *Samples::make(cache, {});
  EXPECT_EQ(train->all().size(), 2U);
  EXPECT_EQ(train->all()[1].row, 2U);
  const auto validation = *Samples::make(cache, {2048, Overlong::kDrop, true, {}});
  ASSERT_EQ(validation->all().size(), 1U);
  EXPECT_EQ(validation->all()[0].row, 1U);
  const auto second = *Samples::make(cache, {2048, Overlong::kDrop, false, 1});
  ASSERT_EQ(second->all().size(), 1U);
  EXPECT_EQ(second->all()[0].row, 2U);
}

}  // namespace
}  // namespace yeto::data
