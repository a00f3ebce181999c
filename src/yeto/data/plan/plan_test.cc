// SPDX-License-Identifier: Apache-2.0
// Goal: an epoch holds every example once and no target is lost, whatever the lengths, and the
// order is the same everywhere. Method: random lengths and settings, and golden plans.
#include "yeto/data/plan/plan.h"
#include "yeto/base/sanitizers_testing.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <numeric>
#include <set>

#include "yeto/data/tokens/cache_testing.h"

namespace yeto::data {
namespace {

using namespace testing_caches;

std::vector<Bin> examples_of(Plan& plan, std::uint64_t epochs = 1) {
  std::vector<Bin> out;
  for (std::uint64_t position = 0; position < epochs * plan.rows(); ++position) {
    out.push_back(plan.at(position));
  }
  return out;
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
  static Plan plan(const std::shared_ptr<const Samples>& samples, const OrderOptions& options,
                   std::uint32_t batch = 1) {
    auto made = Plan::make(samples, options, batch);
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
      const std::vector<Bin> bins = plan(all, {.seed = rng.next()}).packed(lookahead);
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
  const std::vector<std::vector<std::uint32_t>> expected{{8},    {4, 0, 1}, {11, 9}, {10, 6},
                                                         {7, 5}, {2},       {3}};
  EXPECT_EQ(rows_of(plan(all, {}).packed(2)), expected);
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
    Plan whole = plan(samples(lengths, 2048), {});
    return static_cast<double>(whole.tokens()) /
           static_cast<double>(2048 * whole.packed(64).size());
  };
  EXPECT_GE(fill([&] { return 245.0 * std::exp(normal()); }), 0.99);
  EXPECT_GE(fill([&] { return 1.0 + static_cast<double>(rng.below(2048)); }), 0.97);
  EXPECT_GE(
      fill([&] { return rng.below(5) < 4 ? 200.0 + 60.0 * normal() : 1500.0 + 100.0 * normal(); }),
      0.98);
}

TEST_F(PlanTest, TheExamplesOfABatchHaveSimilarLengths) {
  Plan whole = plan(random_samples(2000, 512, 5), {}, 8);
  const std::vector<Bin> bins = examples_of(whole, 3);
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

TEST_F(PlanTest, APositionHasTheSameExampleWhateverWasAskedBefore) {
  const auto all = random_samples(301, 64, 7);
  Plan forwards = plan(all, {.seed = 3}, 4);
  Plan backwards = plan(all, {.seed = 3}, 4);
  const std::vector<Bin> bins = examples_of(forwards, 4);
  std::set<std::pair<std::uint32_t, std::uint32_t>> seen;
  for (std::size_t position = bins.size(); position-- > 0;) {
    EXPECT_EQ(backwards.at(position), bins[position]);
    seen.emplace(position / 301, bins[position].pieces.front().sample);
  }
  EXPECT_EQ(seen.size(), 4 * 301U) << "each epoch has each example once";
}

TEST_F(PlanTest, RegroupedSequencesHoldEveryExampleOnceWithinTheirCapacity) {
  const auto all = random_samples(500, 64, 8);
  std::vector<Piece> pieces;
  for (std::uint32_t sample = 0; sample < 500; ++sample) {
    pieces.push_back({sample, 0, sample});
  }
  for (const bool packing : {true, false}) {
    const std::vector<Bin> bins = regroup(*all, pieces, {48, packing, 1});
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
std::vector<int> visits(Plan plan, std::size_t rows) {
  std::vector<int> out(rows, 0);
  for (const auto& bin : rows_of(examples_of(plan))) {
    for (const std::uint32_t row : bin) {
      ++out[row];
    }
  }
  return out;
}

TEST_F(PlanTest, AWeightedSourceThatEndsBeginsItsNextEpoch) {
  const auto all = *Samples::make(make_cache(folder_, rows_of_sources({10, 300, 50})), {});
  OrderOptions options;
  options.weights = {0.7, 0.2, 0.1};
  const std::vector<int> trained = visits(plan(all, options), 360);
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
  OrderOptions options;
  options.repeats = {1, 9, 3};
  const auto repeated = plan(all, options);
  EXPECT_EQ(repeated.rows(), 22U);
  std::vector<int> expected(12, 1);
  std::fill(expected.begin() + 7, expected.end(), 3);
  EXPECT_EQ(visits(repeated, 12), expected);
}

TEST_F(PlanTest, MixturesThatDoNotFitTheSourcesAreRefused) {
  const auto all = *Samples::make(make_cache(folder_, rows_of_sources({7, 0, 5})), {});
  const auto refused = [&](std::vector<double> weights, std::vector<std::uint32_t> repeats) {
    OrderOptions options;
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
