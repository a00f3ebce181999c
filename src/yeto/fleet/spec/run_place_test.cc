// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/spec/run_place.h"

#include <gtest/gtest.h>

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
  FlagValues flags = run_with({"--output=s3://b/o", "--cache-store=s3://b/yeto-runs/run/cache2"});
  use_default_store(flags, StoreKind::kCache);
  use_default_store(flags, StoreKind::kSnapshots);
  EXPECT_FALSE(has_default_store(flags, StoreKind::kCache));
  EXPECT_FALSE(has_default_store(flags, StoreKind::kRl));
  EXPECT_TRUE(has_default_store(flags, StoreKind::kSnapshots));
}

}  // namespace
}  // namespace yeto::fleet
