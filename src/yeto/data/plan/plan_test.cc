// SPDX-License-Identifier: Apache-2.0
// Goal: an epoch's bins hold every sample once and no target is lost, whatever the lengths; the
// plan is the same everywhere and goes on from its cursor with the same bins. Method: random
// lengths and settings, plans cut at random places, one golden plan.
#include "yeto/data/plan/plan.h"
#include "yeto/base/sanitizers_testing.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <numeric>
#include <set>

#include "yeto/data/tokens/cache_testing.h"

namespace yeto::data {
namespace {

using namespace testing_caches;

std::vector<Bin> all_bins(Plan& plan, std::size_t at_a_time = 7) {
  std::vector<Bin> out;
  for (;;) {
    std::vector<Bin> bins = *plan.next(at_a_time);
    if (bins.empty()) {
      return out;
    }
    out.insert(out.end(), bins.begin(), bins.end());
  }
}

std::vector<std::vector<std::uint32_t>> rows_of(const std::vector<Bin>& bins) {
  std::vector<std::vector<std::uint32_t>> out;
  for (const Bin& bin : bins) {
    out.emplace_back();
    for (const Piece& piece : bin.pieces) {
      out.back().push_back(piece.sample);
    }
  }
  return out;
}

class PlanTest : public testing::Test {
 protected:
  // Half of each row is trained.
  std::shared_ptr<const Samples> samples(const std::vector<std::uint32_t>& lengths,
                                         std::uint32_t seq_len) {
    std::vector<Row> rows;
    for (std::size_t i = 0; i < lengths.size(); ++i) {
      rows.push_back(row_of(i, lengths[i], lengths[i] / 2));
    }
    return *Samples::make(make_cache(folder_, rows), {seq_len, Overlong::kDrop, false, {}});
  }
  std::shared_ptr<const Samples> random_samples(std::size_t count, std::uint32_t seq_len,
                                                std::uint64_t seed) {
    Rng rng(seed);
    std::vector<std::uint32_t> lengths(count);
    for (std::uint32_t& length : lengths) {
      length = static_cast<std::uint32_t>(2 + rng.below(seq_len - 1));
    }
    return samples(lengths, seq_len);
  }
  std::unique_ptr<Plan> plan(std::shared_ptr<const Samples> samples, const PlanOptions& options,
                             NextPositions leases = {}) {
    auto made = Plan::make(std::move(samples), options, std::move(leases));
    EXPECT_TRUE(made) << made.error().text();
    return std::move(*made);
  }
  Folder folder_;
};

// Bins that next fit would need: a row opens a new bin where it does not fit into the last one.
std::size_t next_fit(const Samples& samples, const std::vector<std::uint32_t>& order) {
  std::size_t bins = 0;
  std::uint32_t space = 0;
  for (const std::uint32_t sample : order) {
    const std::uint32_t tokens = samples.all()[sample].tokens;
    if (tokens > space) {
      ++bins;
      space = samples.options().seq_len;
    }
    space -= tokens;
  }
  return bins;
}

TEST_F(PlanTest, EveryRowIsInOneBinAndNoTargetIsLost) {
  Rng rng(24);
  for (const std::uint32_t lookahead : {1, 2, 3, 7, 16, 64, 100, 256}) {
    for (int round = 0; round < 4; ++round) {
      const auto seq_len = static_cast<std::uint32_t>(16 + rng.below(1000));
      const auto all = random_samples(1 + rng.below(1500), seq_len, rng.next());
      PlanOptions options;
      options.seed = rng.next();
      options.lookahead = lookahead;
      const std::vector<Bin> bins = all_bins(*plan(all, options));
      std::vector<std::uint32_t> seen;
      std::uint64_t targets = 0;
      for (const Bin& bin : bins) {
        EXPECT_LE(bin.tokens, seq_len);
        EXPECT_EQ(bin.weight_sum, bin.targets);
        targets += bin.targets;
        for (const Piece& piece : bin.pieces) {
          seen.push_back(piece.sample);
        }
      }
      EXPECT_EQ(targets, all->cache().counts().targets);
      std::sort(seen.begin(), seen.end());
      std::vector<std::uint32_t> every(all->all().size());
      std::iota(every.begin(), every.end(), 0);
      EXPECT_EQ(seen, every);
      // The order of the epoch, as a plan with bins of one row that are not sorted would give it.
      std::vector<std::pair<std::uint64_t, std::uint32_t>> order;
      for (const Bin& bin : bins) {
        for (const Piece& piece : bin.pieces) {
          order.emplace_back(piece.position, piece.sample);
        }
      }
      std::sort(order.begin(), order.end());
      std::vector<std::uint32_t> visits;
      for (const auto& [position, sample] : order) {
        visits.push_back(sample);
      }
      EXPECT_LE(bins.size(), next_fit(*all, visits)) << "lookahead " << lookahead;
    }
  }
}

TEST_F(PlanTest, IsTheGoldenPlan) {
  const auto all = samples({9, 3, 14, 7, 2, 11, 6, 5, 16, 4, 8, 12}, 16);
  PlanOptions options;
  options.lookahead = 2;
  const std::vector<std::vector<std::uint32_t>> expected{{8},    {4, 0, 1}, {11, 9}, {10, 6},
                                                         {7, 5}, {2},       {3}};
  EXPECT_EQ(rows_of(all_bins(*plan(all, options))), expected);
}

TEST_F(PlanTest, FillsBinsOfTheThreeUsualDistributions) {
  Rng rng(2048);
  const auto normal = [&] {
    return std::sqrt(-2.0 * std::log(1.0 - rng.uniform())) * std::cos(6.283185307 * rng.uniform());
  };
  const auto fill = [&](auto&& length) {
    std::vector<std::uint32_t> lengths(search_size(20'000U, 5));
    for (std::uint32_t& it : lengths) {
      it = static_cast<std::uint32_t>(std::clamp(length(), 2.0, 2048.0));
    }
    return plan(samples(lengths, 2048), {})->survey().fill;
  };
  EXPECT_GE(fill([&] { return 245.0 * std::exp(normal()); }), 0.99);
  EXPECT_GE(fill([&] { return 1.0 + static_cast<double>(rng.below(2048)); }), 0.97);
  EXPECT_GE(
      fill([&] { return rng.below(5) < 4 ? 200.0 + 60.0 * normal() : 1500.0 + 100.0 * normal(); }),
      0.98);
}

TEST_F(PlanTest, SurveyIsWhatOneEpochGives) {
  const auto all = random_samples(700, 256, 3);
  for (const bool packing : {true, false}) {
    PlanOptions options;
    options.packing = packing;
    options.batch = 4;
    const auto whole = plan(all, options);
    const PlanStatistics survey = whole->survey();
    const std::vector<Bin> bins = all_bins(*whole);
    std::uint64_t padded = 0;
    std::vector<std::size_t> pieces;
    for (std::size_t i = 0; i < bins.size(); i += 4) {
      std::uint64_t longest = 0;
      for (std::size_t j = i; j < std::min(i + 4, bins.size()); ++j) {
        longest = std::max<std::uint64_t>(longest, bins[j].tokens);
        pieces.push_back(bins[j].pieces.size());
      }
      padded += (longest + 7) / 8 * 8 * std::min<std::uint64_t>(4, bins.size() - i);
    }
    std::sort(pieces.begin(), pieces.end());
    const auto tokens = static_cast<double>(all->report().sample_tokens);
    EXPECT_EQ(survey.bins, bins.size());
    EXPECT_EQ(survey.samples, 700U);
    EXPECT_EQ(survey.targets, all->report().sample_targets);
    EXPECT_DOUBLE_EQ(survey.fill, tokens / (static_cast<double>(bins.size()) * 256));
    EXPECT_DOUBLE_EQ(survey.padding_share, 1.0 - tokens / static_cast<double>(padded));
    EXPECT_EQ(survey.samples_min, pieces.front());
    EXPECT_EQ(survey.samples_median, pieces[(pieces.size() - 1) / 2]);
    EXPECT_EQ(survey.samples_max, pieces.back());
    EXPECT_EQ(survey.bins_least, std::ceil(tokens / 256));
  }
}

TEST_F(PlanTest, WithoutPackingStepsHoldSimilarLengthsAndFewPads) {
  const auto all = random_samples(2000, 512, 5);
  PlanOptions options;
  options.packing = false;
  options.batch = 8;
  options.epochs = 3;
  const auto whole = plan(all, options);
  EXPECT_LT(whole->survey().padding_share, 0.04);
  const std::vector<Bin> bins = all_bins(*whole);
  ASSERT_EQ(bins.size(), 6000U);
  std::uint64_t spread = 0;
  for (std::size_t i = 0; i < bins.size(); i += 8) {
    std::uint32_t least = 512;
    std::uint32_t most = 0;
    for (std::size_t j = i; j < i + 8; ++j) {
      EXPECT_EQ(bins[j].pieces.size(), 1U);
      least = std::min(least, bins[j].tokens);
      most = std::max(most, bins[j].tokens);
    }
    spread += most - least;
  }
  EXPECT_LT(spread / (bins.size() / 8), 20U) << "also across the ends of epochs";
  EXPECT_FALSE(std::is_sorted(bins.begin(), bins.begin() + 512, [](const Bin& a, const Bin& b) {
    return a.tokens < b.tokens;
  })) << "the steps are shuffled";
}

TEST_F(PlanTest, ContinuesFromItsCursorWithTheSameBins) {
  Rng rng(48);
  for (int round = 0; round < 40; ++round) {
    PlanOptions options;
    options.packing = round % 4 != 0;
    options.lookahead = static_cast<std::uint32_t>(1 + rng.below(80));
    options.batch = static_cast<std::uint32_t>(1 + rng.below(5));
    options.epochs = 3;
    options.seats = 2;
    options.seat = static_cast<std::uint32_t>(rng.below(2));
    if (round % 3 == 1) {
      options.weights = {1.0};
    }
    const auto all = random_samples(10 + rng.below(300), 128, rng.next());
    const std::vector<Bin> expected = all_bins(*plan(all, options), 3);
    const auto first = plan(all, options);
    const std::uint64_t steps = rng.below(expected.size() / 3 + 1);
    for (std::uint64_t i = 0; i < steps; ++i) {
      ASSERT_TRUE(first->next(3));
      ASSERT_TRUE(first->done(3));
    }
    static_cast<void>(first->next(rng.below(9)));  // read ahead, not trained
    const auto second = plan(all, options);
    ASSERT_TRUE(second->restore(first->state()));
    EXPECT_EQ(second->progress(), first->progress());
    EXPECT_EQ(second->state(), first->state());
    std::vector<Bin> rest(expected.begin() + static_cast<std::ptrdiff_t>(3 * steps),
                          expected.end());
    EXPECT_EQ(all_bins(*second, 3), rest);
  }
}

TEST_F(PlanTest, ACursorOfOtherDataOrDamagedBytesIsRefused) {
  const auto all = random_samples(100, 64, 1);
  PlanOptions options;
  const auto first = plan(all, options);
  ASSERT_TRUE(first->next(4));
  ASSERT_TRUE(first->done(3));
  const Bytes state = first->state();
  EXPECT_EQ(plan(random_samples(100, 64, 2), options)->restore(state).error().code,
            ErrorCode::kConflict);
  options.seed = 1;
  const auto other = plan(all, options);
  EXPECT_EQ(other->restore(state).error().code, ErrorCode::kConflict);
  // An island with leases takes only the progress.
  ASSERT_TRUE(other->restore(state, false));
  EXPECT_EQ(other->progress(), first->progress());
  options.seed = 0;
  for (std::size_t bytes = 0; bytes < state.size(); ++bytes) {
    const Status restored = plan(all, options)->restore(ByteView(state).first(bytes));
    ASSERT_FALSE(restored) << bytes;
  }
  Rng rng(9);
  for (int i = 0; i < 2000; ++i) {
    Bytes bad = state;
    bad[72 + rng.below(bad.size() - 72)] = static_cast<std::uint8_t>(rng.next());
    const auto restored = plan(all, options);
    if (restored->restore(bad)) {
      EXPECT_TRUE(restored->next(5));
    }
  }
}

TEST_F(PlanTest, IslandsShareAnEpochWithoutOverlap) {
  const auto all = random_samples(101, 64, 7);
  std::multiset<std::uint32_t> seen;
  for (std::uint32_t seat = 0; seat < 3; ++seat) {
    PlanOptions options;
    options.seat = seat;
    options.seats = 3;
    for (const auto& bin : rows_of(all_bins(*plan(all, options)))) {
      seen.insert(bin.begin(), bin.end());
    }
  }
  EXPECT_EQ(seen.size(), 101U);
  EXPECT_EQ(std::set<std::uint32_t>(seen.begin(), seen.end()).size(), 101U);
}

TEST_F(PlanTest, AFractionOfAnEpochIsSharedByAllIslands) {
  const auto all = random_samples(101, 64, 8);
  for (const auto& [epochs, wanted] : {std::pair{0.5, 51U}, {2.1, 212U}, {0.001, 1U}}) {
    std::set<std::pair<std::uint32_t, std::uint32_t>> seen;
    for (std::uint32_t seat = 0; seat < 3; ++seat) {
      PlanOptions options;
      options.seat = seat;
      options.seats = 3;
      options.epochs = epochs;
      for (const Bin& bin : all_bins(*plan(all, options))) {
        for (const Piece& piece : bin.pieces) {
          EXPECT_TRUE(seen.emplace(piece.epoch, piece.sample).second);
        }
      }
    }
    EXPECT_EQ(seen.size(), wanted) << epochs;
  }
}

TEST_F(PlanTest, ShortBinsHoldEverySampleOnceAndResumeFromACursor) {
  const auto all = random_samples(500, 64, 8);
  for (const bool packing : {true, false}) {
    PlanOptions options;
    options.packing = packing;
    options.bin_tokens = 48;
    const std::vector<Bin> bins = all_bins(*plan(all, options));
    std::multiset<std::uint32_t> seen;
    for (const Bin& bin : bins) {
      std::size_t longest = 0;
      for (const Piece& piece : bin.pieces) {
        seen.insert(piece.sample);
        longest = std::max<std::size_t>(longest, all->all()[piece.sample].tokens);
      }
      const std::size_t positions = packing ? bin.tokens : longest * bin.pieces.size();
      EXPECT_TRUE(positions <= 48 || bin.pieces.size() == 1) << positions;
    }
    EXPECT_EQ(seen.size(), 500U);
    EXPECT_EQ(std::set<std::uint32_t>(seen.begin(), seen.end()).size(), 500U);
    EXPECT_LT(bins.size(), 420U);

    const auto first = plan(all, options);
    ASSERT_TRUE(first->next(103) && first->done(100));
    const auto second = plan(all, options);
    ASSERT_TRUE(second->restore(first->state()));
    EXPECT_EQ(all_bins(*second), std::vector<Bin>(bins.begin() + 100, bins.end()));
    options.bin_tokens = 40;
    EXPECT_EQ(plan(all, options)->restore(first->state()).error().code, ErrorCode::kConflict);
  }
}

TEST_F(PlanTest, AnIslandDoesNotLeaseMostOfASmallEpochForItsFirstStep) {
  const auto all = random_samples(200, 64, 8);
  for (const std::uint32_t bin_tokens : {0U, 64U}) {
    PlanOptions options;
    options.packing = false;
    options.batch = 4;
    options.seats = 2;
    options.bin_tokens = bin_tokens;
    std::uint64_t granted = 0;
    const auto leased = plan(all, options, [&](std::uint64_t rows, std::uint64_t most) {
      const std::uint64_t count = std::min(most, rows - granted);
      granted += count;
      return Result<Positions>(Positions{0, granted - count, count, 1});
    });
    EXPECT_EQ(leased->next(4)->size(), 4U);
    EXPECT_LE(granted, 25U);
  }
}

TEST_F(PlanTest, LeasedPositionsAreNamedWhenTheirStepIsDone) {
  const auto all = random_samples(200, 64, 8);
  std::uint64_t granted = 0;
  PlanOptions options;
  const auto leases = [&](std::uint64_t rows, std::uint64_t most) -> Result<Positions> {
    const std::uint64_t count = std::min<std::uint64_t>({most, 5, rows - granted});
    granted += count;
    return Positions{0, granted - count, count, 1};
  };
  const auto leased = plan(all, options, leases);
  std::vector<int> trained(200, 0);
  for (;;) {
    const std::size_t bins = leased->next(3)->size();
    if (bins == 0) {
      break;
    }
    const std::vector<Positions> done = *leased->done(bins);
    for (const Positions& range : done) {
      EXPECT_EQ(range.stride, 1U);
      for (std::uint64_t i = 0; i < range.count; ++i) {
        ++trained[range.first + i];
      }
    }
  }
  EXPECT_EQ(trained, std::vector<int>(200, 1));
  EXPECT_EQ(leased->done(1).error().code, ErrorCode::kUsage);
  EXPECT_EQ(leased->progress().tokens, all->report().sample_tokens);
}

// Another island was lost: its rows come after the syncer had said that nothing is left.
TEST_F(PlanTest, LeasedRowsThatComeBackAreTrainedAfterAnEnd) {
  const auto all = random_samples(40, 64, 8);
  std::vector<Positions> grants{{0, 20, 3, 1}, {0, 0, 9, 1}};
  std::uint64_t in_hand = 0;
  const auto leased = plan(all, {}, [&](std::uint64_t, std::uint64_t) {
    if (in_hand > 0 || grants.empty()) {
      return Result<Positions>(Positions{});
    }
    const Positions grant = grants.back();
    grants.pop_back();
    in_hand = grant.count;
    return Result<Positions>(grant);
  });
  std::uint64_t rows = 0;
  for (std::size_t bins = leased->next(30)->size(); bins > 0; bins = leased->next(30)->size()) {
    EXPECT_TRUE(leased->next(30)->empty()) << "nothing more before these are done";
    const std::vector<Positions> done = *leased->done(bins);
    for (const Positions& range : done) {
      rows += range.count;
      in_hand -= range.count;
    }
  }
  EXPECT_EQ(rows, 12U);
}

// A small data set must not be in one island's open bins.
TEST_F(PlanTest, AnIslandWithLeasesHoldsASmallPartOfTheEpoch) {
  const auto all = random_samples(400, 64, 8);
  std::uint64_t granted = 0;
  PlanOptions options;
  options.seats = 2;
  const auto leased = plan(all, options, [&](std::uint64_t, std::uint64_t most) {
    granted += most;
    return Result<Positions>(Positions{0, granted - most, most, 1});
  });
  ASSERT_TRUE(leased->next(1));
  EXPECT_LT(granted, 60U);
}

TEST_F(PlanTest, PositionsThatAreNotInTheEpochAreRefused) {
  const auto all = random_samples(20, 64, 8);
  for (const Positions& bad :
       {Positions{0, 20, 1, 1}, Positions{0, 19, 2, 1}, Positions{0, 0, 2, 0},
        Positions{0, 1, 2, 19}, Positions{std::uint64_t{1} << 32, 0, 1, 1}}) {
    const auto leased =
        plan(all, {}, [&](std::uint64_t, std::uint64_t) { return Result<Positions>(bad); });
    EXPECT_EQ(leased->next(9).error().code, ErrorCode::kUsage);
  }
}

std::vector<Row> rows_of_sources(const std::vector<std::size_t>& counts) {
  std::vector<Row> rows;
  for (std::uint32_t source = 0; source < counts.size(); ++source) {
    for (std::size_t i = 0; i < counts[source]; ++i) {
      rows.push_back(row_of(rows.size(), 8, 3));
      rows.back().source = source;
    }
  }
  return rows;
}

// How often each row was trained.
std::vector<int> visits(Plan& plan, std::size_t rows) {
  std::vector<int> out(rows, 0);
  for (const auto& bin : rows_of(all_bins(plan))) {
    for (const std::uint32_t row : bin) {
      ++out[row];
    }
  }
  return out;
}

TEST_F(PlanTest, AWeightedSourceThatEndsBeginsItsNextEpoch) {
  const auto all = *Samples::make(make_cache(folder_, rows_of_sources({10, 300, 50})), {});
  PlanOptions options;
  options.weights = {0.7, 0.2, 0.1};
  const std::vector<int> trained = visits(*plan(all, options), 360);
  const auto sum = [&](int from, int to) {
    return std::accumulate(trained.begin() + from, trained.begin() + to, 0);
  };
  EXPECT_EQ(sum(0, 360), 360);
  EXPECT_EQ(sum(0, 10), 252);
  EXPECT_EQ(sum(10, 310), 72);
  for (int row = 0; row < 10; ++row) {
    EXPECT_NEAR(trained[row], 25.2, 1.0) << "every own epoch has each row once";
  }
  EXPECT_EQ(*std::max_element(trained.begin() + 10, trained.end()), 1);
}

TEST_F(PlanTest, ARepeatedSourceIsVisitedSoOftenPerEpoch) {
  const auto all = *Samples::make(make_cache(folder_, rows_of_sources({7, 0, 5})), {});
  PlanOptions options;
  options.repeats = {1, 9, 3};
  const auto repeated = plan(all, options);
  EXPECT_EQ(repeated->rows(), 22U);
  std::vector<int> expected(12, 1);
  std::fill(expected.begin() + 7, expected.end(), 3);
  EXPECT_EQ(visits(*repeated, 12), expected);
}

TEST_F(PlanTest, MixturesThatDoNotFitTheSourcesAreRefused) {
  const auto all = *Samples::make(make_cache(folder_, rows_of_sources({7, 0, 5})), {});
  const auto refused = [&](std::vector<double> weights, std::vector<std::uint32_t> repeats) {
    PlanOptions options;
    options.weights = std::move(weights);
    options.repeats = std::move(repeats);
    return !Plan::make(all, options);
  };
  EXPECT_TRUE(refused({1, 1, 1}, {}));
  EXPECT_TRUE(refused({1}, {}));
  EXPECT_TRUE(refused({}, {1, 1, 0}));
  EXPECT_TRUE(refused({1, 1, 1}, {1, 1, 1}));
}

TEST_F(PlanTest, ABinTellsWhereItsRowsBegin) {
  const auto all = samples({5, 4, 7}, 16);
  Bin bin;
  bin.pieces = {{0, 0, 2}, {1, 0, 0}, {2, 0, 1}};
  bin.tokens = 16;
  std::vector<std::int32_t> ids(16);
  std::vector<std::int32_t> positions(16);
  std::vector<std::int32_t> ends(4);
  std::vector<float> weights(16);
  materialise(*all, bin, {ids, weights, positions, ends});
  EXPECT_EQ(ends, (std::vector<std::int32_t>{0, 7, 12, 16}));
  EXPECT_EQ(positions, (std::vector<std::int32_t>{0, 1, 2, 3, 4, 5, 6, 0, 1, 2, 3, 4, 0, 1, 2, 3}));
  EXPECT_EQ(weights, (std::vector<float>{0, 0, 0, 1, 1, 1, 1, 0, 0, 1, 1, 1, 0, 0, 1, 1}));
  EXPECT_EQ(ids[0], 74);
  EXPECT_EQ(ids[7], 0);
  EXPECT_EQ(ids[15], 40);
}

}  // namespace
}  // namespace yeto::data
