// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/run_place.h"

#include <gtest/gtest.h>

#include "yeto/fleet/spec/run_spec.h"

namespace yeto::fleet {
namespace {

FlagValues run_with(std::vector<std::string> words, const std::string& fleet = "aws:1xl4") {
  words.insert(words.end(), {"--gpu", fleet, "--model=m", "--data=d.jsonl", "--name=run"});
  return config::parse_line(config::kLaunch, words).values;
}

TEST(RunPlace, AnyBucketGivesAControlStore) {
  EXPECT_EQ(default_control_store(run_with({"--output=s3://b/out/"})), "s3://b/yeto-runs");
  for (const std::string flag : {"checkpoint-copy", "snapshot-store", "rl-store", "cache-store"}) {
    const std::string word = "--" + flag + "=gs://b/x/";
    EXPECT_EQ(default_control_store(run_with({word})), "gs://b/x/yeto-runs");
    EXPECT_EQ(default_control_store(run_with({word, "--output=s3://b/o"})), "s3://b/yeto-runs");
  }
}

TEST(RunPlace, OtherPlacesGiveNone) {
  for (const char* word : {"--output=s3://b", "--output=hf://org/name", "--output=/a://b/c",
                           "--snapshot-store=modal://volume/x", "--cache-store=/shared"}) {
    EXPECT_EQ(default_control_store(run_with({word})), "") << word;
  }
}

TEST(RunPlace, OnlyRentedRunsGetOtherStoresThere) {
  const auto cache = [](const FlagValues& flags) {
    return default_store(flags, StoreKind::kCache);
  };
  EXPECT_EQ(cache(run_with({"--output=s3://b/o"})), "s3://b/yeto-runs/run/cache");
  EXPECT_EQ(cache(run_with({"--control-store=s3://c/"})), "s3://c/run/cache");
  EXPECT_EQ(cache(run_with({"--output=s3://b/o"}, "ssh:1xcpu@box")), "");
}

TEST(RunPlace, AStoreThatTheUserNamesIsNotYetosOwn) {
  FlagValues flags = run_with({"--output=s3://b/o", "--cache-store=s3://b/yeto-runs/run/cache"});
  use_default_store(flags, StoreKind::kCache);
  use_default_store(flags, StoreKind::kSnapshots);
  EXPECT_FALSE(has_default_store(flags, StoreKind::kCache));
  EXPECT_FALSE(has_default_store(flags, StoreKind::kRl));
  EXPECT_TRUE(has_default_store(flags, StoreKind::kSnapshots));
}

TEST(RunSpec, BothSpellingsOfAFolderGiveTheSamePlaces) {
  for (const char* output : {"--output=/data/a", "--output=file:///data/a"}) {
    const FlagValues flags = run_with({output, "--exchange=none"});
    const RunSpec::Places places = run_spec_of(flags).places;
    EXPECT_EQ(places.output, Place("/data/a"));
    EXPECT_FALSE(places.state_goes_to_bucket);
    EXPECT_EQ(default_control_store(flags), "");
  }
}

TEST(RunSpec, ARecordThatLacksAFlagHasItsDefault) {
  const RunSpec lacking = run_spec_of({});
  const RunSpec whole = run_spec_of(run_with({}));
  EXPECT_EQ(lacking.timeouts.recover, 1200 * kSecond);
  EXPECT_EQ(lacking.timeouts.orphan, whole.timeouts.orphan);
  EXPECT_EQ(lacking.saving.checkpoint_every_s, whole.saving.checkpoint_every_s);
  EXPECT_EQ(lacking.fleet.islands_min, 1);
  EXPECT_FALSE(lacking.limits.usd || lacking.limits.waives_cost || lacking.places.control);
}

}  // namespace
}  // namespace yeto::fleet
