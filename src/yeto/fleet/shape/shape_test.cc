// SPDX-License-Identifier: Apache-2.0
// The clouds are a function here, and YETO_HOME is a temporary folder.
#include "yeto/fleet/shape/shape.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cstdlib>

#include "yeto/base/digest.h"
#include "yeto/base/folder_testing.h"
#include "yeto/fleet/relay/files.h"
#include "yeto/fleet/shape/market_data.h"

namespace yeto::fleet {
namespace {

namespace fs = std::filesystem;

constexpr const char* kSlot = "verda:1x1xh100@FIN-02[spot,type=1H100.80S.32V]";

class ShapeTest : public ::testing::Test {
 protected:
  ShapeTest() {
    ::setenv("YETO_HOME", home_.path().c_str(), 1);
    ::unsetenv("YETO_RUNS_DIR");
  }
  static FlagValues flags(std::vector<std::string> words) {
    words.insert(words.end(), {"--model=m", "--weights-gb=16"});
    const config::ParsedLine line = config::parse_line(config::kShape, words);
    EXPECT_TRUE(line.errors.empty());
    return line.values;
  }
  static std::string prices(double usd_h) {
    return strf(R"({{"offers":[{{"region":"us-east-1","instance_type":"p5.48xlarge",)"
                R"("accelerator":"H100","count":8,"on_demand_usd_h":{}}}]}})",
                usd_h);
  }
  // The first offer of AWS in a new plan.
  Offer aws_offer(const std::vector<std::string>& words = {}) {
    const FlagValues values = flags(words);
    MarketData data(values, notes_, [&](const CloudQuery& query) -> Result<std::string> {
      fetches_ += query.method == "offers" ? 1 : 0;
      return query.method == "offers" ? live_ : "{}";
    });
    const auto market = data.open_market({"aws"});
    return *std::ranges::find(market->offers, "aws", &Offer::cloud);
  }
  // Ten hours on kSlot, after 100 s of provisioning and 50 s of setup.
  void add_life(int attempt, bool reclaimed) const {
    const RunPaths run{home_ / "runs/old.abcdef"};
    const double up = 1.7e9 + attempt * 1e5;
    const auto add = [&](const char* kind, const char* what, double ts) {
      const std::string line = strf(R"({{"kind":"{}","what":"{}","ts":{},"who":0,"token":"a{}"}})",
                                    kind, what, ts, attempt);
      const std::uint32_t crc = crc32c(as_bytes_view(std::string_view(line)));
      EXPECT_TRUE(append_to(run.journal(), strf("{} {:08x}\n", line, crc)));
    };
    add("rent", kSlot, up - 100);
    add("enrolled", "", up);
    add("decision", reclaimed ? "reclaimed" : "done", up + 36000);
    add("ending", "", up + 36000);
    EXPECT_TRUE(append_to(run.metrics(0),
                          strf("damaged\n{{\"ts\":{},\"work\":\"w\",\"tflops\":400}}\n", up + 50)));
    EXPECT_TRUE(put_file(run.run_json(), "{}"));
  }
  static History history(const std::vector<std::string>& words = {}) {
    ShapeAnswer answer;
    EXPECT_TRUE(add_experience(flags(words), answer));
    return answer.request.job.history;
  }

  const testing::TemporaryFolder home_;
  const PriceCache cache_{home_ / "cache/clouds"};
  const fs::path index_ = home_ / "cache/history.json";
  const CloudQuery offers_{"aws", "offers", R"({"cloud":"aws"})"};
  const Slot slot_ = parse_fleet(kSlot).fleet.slots.at(0);
  Result<std::string> live_ = prices(50);
  std::vector<std::string> notes_;
  int fetches_ = 0;
};

TEST_F(ShapeTest, ACachedAnswerKnowsItsAgeAndItsQuery) {
  ASSERT_TRUE(cache_.store(offers_, "text", 100));
  EXPECT_EQ(cache_.find(offers_, 160).value_or(CloudAnswer{}).age_s, 60);
  EXPECT_FALSE(cache_.find(offers_, 99));
  for (int i = 0; i < 2000; ++i) {  // Some of these share its file.
    EXPECT_FALSE(cache_.find({"aws", "offers", std::to_string(i)}, 160));
  }
}

TEST_F(ShapeTest, ADamagedCacheFileIsIgnored) {
  ASSERT_TRUE(cache_.store(offers_, "text", 100));
  const fs::path file = fs::directory_iterator(cache_.dir)->path();
  std::string changed = read_text_file(file).value();
  changed.replace(changed.find("text"), 4, "next");
  for (const std::string& text : {changed, changed.substr(0, 20), std::string("[]")}) {
    ASSERT_TRUE(put_file(file, text));
    EXPECT_FALSE(cache_.find(offers_, 160)) << text;
  }
}

TEST_F(ShapeTest, PricesAreFetchedAgainOnlyWhenTheyAreOld) {
  ASSERT_TRUE(cache_.store(offers_, prices(40), wall_now() - 3600));
  EXPECT_EQ(aws_offer().usd_h, 40);
  EXPECT_EQ(fetches_, 0);
  ASSERT_TRUE(cache_.store(offers_, prices(40), wall_now() - 8 * 3600));
  EXPECT_EQ(aws_offer().usd_h, 50);
  EXPECT_EQ(aws_offer().usd_h, 50);
  EXPECT_EQ(fetches_, 1);
  aws_offer({"--no-cache"});
  EXPECT_EQ(fetches_, 2);
}

TEST_F(ShapeTest, AFailedFetchFallsBackToOldPricesAndSaysSo) {
  ASSERT_TRUE(cache_.store(offers_, prices(40), wall_now() - 48 * 3600));
  live_ = fail(ErrorCode::kTimeout, "no answer");
  const Offer offer = aws_offer();
  EXPECT_EQ(offer.usd_h, 40);
  EXPECT_TRUE(offer.stale);
  EXPECT_EQ(notes_, std::vector<std::string>{"cannot fetch the prices of aws: no answer"});
}

TEST_F(ShapeTest, OfflineFetchesNothingAndADryRunWritesNothing) {
  EXPECT_EQ(aws_offer({"--offline"}).age_s, std::nullopt);
  EXPECT_EQ(fetches_, 0);
  EXPECT_EQ(aws_offer({"--dry-run"}).usd_h, 50);
  add_life(0, false);
  history({"--dry-run"});
  EXPECT_FALSE(fs::exists(home_ / "cache"));
}

TEST_F(ShapeTest, EarlierRunsGiveStartupTimesAndPreemptions) {
  add_life(0, true);
  add_life(1, false);
  const History seen = history();
  EXPECT_NEAR(seen.provision_s(slot_, 600).value, 100, 1e-3);
  EXPECT_NEAR(seen.setup_s(slot_, "w", 300).value, 50, 1e-3);
  EXPECT_EQ(seen.reclaims(slot_, {}).events, 1);
  EXPECT_NEAR(seen.reclaims(slot_, {}).exposure_h, 20, 1e-6);
}

TEST_F(ShapeTest, TheHistoryIndexIsUsedUntilARunGrows) {
  add_life(0, false);
  const History first = history();
  std::string index = read_text_file(index_).value();
  ASSERT_TRUE(put_file(index_, index.replace(index.find("[10.0]"), 6, "[7.0]")));
  EXPECT_EQ(history().reclaims(slot_, {}).exposure_h, 7);
  EXPECT_EQ(history({"--no-cache"}).records, first.records);
  add_life(1, false);
  EXPECT_NEAR(history().reclaims(slot_, {}).exposure_h, 20, 1e-6);
  ASSERT_TRUE(put_file(index_, "damaged {"));
  EXPECT_NEAR(history().reclaims(slot_, {}).exposure_h, 20, 1e-6);
}

TEST_F(ShapeTest, FullFineTuningNeedsALargerSyncerAndDiskThanLora) {
  const Workload full = workload_of(flags({"--tuning=full"}), size_model(flags({})).value());
  EXPECT_EQ(full.exchange.values, 8e9);
  EXPECT_EQ(full.syncer_bytes(), 104e9);
  EXPECT_EQ(disk_sizes(full, 0).island_gb, 412 + 2 * std::ceil(full.checkpoint_bytes() / kGb));
  EXPECT_EQ(workload_of(flags({}), size_model(flags({})).value()).syncer_bytes(), 32e9);
}

}  // namespace
}  // namespace yeto::fleet
