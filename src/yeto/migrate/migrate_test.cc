// SPDX-License-Identifier: Apache-2.0
#include <gtest/gtest.h>

#include "yeto/base/format.h"
#include "yeto/migrate/flags_impl.h"
#include "yeto/migrate/record.h"

namespace yeto::migrate {
namespace {

struct Record {
  config::FlagValues flags;
  std::string check;

  // With the defaults that every release recorded, and one device for each island.
  Record(std::initializer_list<config::FlagText> stored, const std::string& facts,
         std::size_t islands = 1, int format = 0)
      : check(strf(R"({{"cache": "c"{}{}}})", facts.empty() ? "" : ",", facts)) {
    for (const config::FlagName name : config::FlagNames{"inner-lr", "grad-accum"}) {
      flags.set(name, {"auto", "", "default"});
    }
    for (const auto& [name, text] : stored) {
      flags.set(name, {text, text, "argv"});
    }
    upgrade_record(format, {flags, check}, std::vector<int>(islands, 1));
  }
};

TEST(UpgradeRecord, TodaysFormatStaysAsItIs) {
  const Record record({}, R"("learning_rate": 0.5)", 1, kRecordFormat);
  EXPECT_EQ(record.flags.all().size(), 2U);
  EXPECT_EQ(record.flags.text("inner-lr"), "auto");
}

TEST(UpgradeRecord, EarlierFormatsKeepTheInputsThatTheyAccepted) {
  for (const int format : {0, 2}) {
    const Record record({{"strict", "true"}, {"batch-examples", "4"}}, "", 1, format);
    EXPECT_TRUE(record.flags.on("accept-inputs"));
    EXPECT_FALSE(record.flags.on("strict"));
    EXPECT_EQ(record.flags.has("upgraded"), format == 0);
  }
}

TEST(UpgradeRecord, ColumnsThatWereNotUsedStaySo) {
  const Record record({}, R"("unused_fields": [{"field": "category"}])", 1, 4);
  EXPECT_EQ(record.flags.text("upgraded"), "columns=names");
}

TEST(UpgradeRecord, TheRateIsRecordedBeforeItsScale) {
  const Record record({{kRecipeVersion, "3"}, {"lr-scale", "1.41421"}},
                      R"("training": "about 1,002 examples (9 tokens) per step; )"
                      R"(peak learning rate 0.000424263, 3 % warmup")",
                      2);
  EXPECT_EQ(record.flags.text("inner-lr"), "0.0003");
  EXPECT_EQ(record.flags.text("batch-examples"), "2004");
  EXPECT_FALSE(record.flags.has(kRecipeVersion));
}

TEST(UpgradeRecord, PackedSequencesBecomeExamples) {
  const Record first({{"grad-accum", "4"}}, R"("trainable_rows": 100, "bins": 20)", 2);
  EXPECT_EQ(first.flags.text("batch-examples"), "40");
  EXPECT_EQ(first.flags.text("inner-lr"), "0.0003");
  const Record last({{kRecipeVersion, "5"}, {"global-batch-size", "2"}},
                    R"("batch_examples": 4.6, "learning_rate": 0.002)");
  EXPECT_EQ(last.flags.text("batch-examples"), "5");
  EXPECT_FALSE(last.flags.has("global-batch-size"));
}

TEST(UpgradeRecord, ExpertsKeepHavingNoAdapter) {
  const auto rank = [](std::initializer_list<config::FlagText> stored) {
    return Record(stored, "").flags.text("lora-expert-r", "auto");
  };
  EXPECT_EQ(rank({{kRecipeVersion, "2"}}), "0");
  EXPECT_EQ(rank({{kRecipeVersion, "4"}, {"lora-dropout", "0.1"}}), "0");
  EXPECT_EQ(rank({{kRecipeVersion, "4"}, {"lora-targets", "up_proj,down_proj"}}), "0");
  EXPECT_EQ(rank({{kRecipeVersion, "4"}, {"lora-expert-r", "3"}}), "3");
  EXPECT_EQ(rank({{kRecipeVersion, "5"}, {"lora-dropout", "0.1"}}), "auto");
}

TEST(UpgradeRecord, StringPromptsStayPlainText) {
  EXPECT_EQ(Record({{kRecipeVersion, "5"}}, "").flags.text("prompt-format"), "text");
  EXPECT_FALSE(Record({{"model-kind", "diffusion"}}, "").flags.has("prompt-format"));
  EXPECT_EQ(Record({{"prompt-format", "auto"}}, "").flags.text("prompt-format"), "auto");
}

TEST(UpgradeRecord, EarlyStoppingKeepsDeliveringTheLastWeights) {
  const auto best = [](const char* version) {
    return Record({{kRecipeVersion, version}, {"early-stop", "patience=2"}}, "")
        .flags.text("load-best-model-at-end");
  };
  EXPECT_EQ(best("4"), "false");
  EXPECT_EQ(best("5"), "");
}

TEST(UpgradeRecord, ValuesOfRemovedFlagsAreKeptIfStoredWorkDependsOnThem) {
  constexpr auto removed = config::FlagName::unchecked;
  const Record record({{removed("fragment-pattern"), "strided"},
                       {removed("pack-lookahead"), "64"},
                       {removed("push-dtype"), "q4"},
                       {removed("grace-tau"), "5"},
                       {"wire-dtype", "bf16"}},
                      "", 2, kRecordFormat);
  EXPECT_EQ(record.flags.text("upgraded"),
            "bcast-dtype=bf16\npush-dtype=q4\nfragment-pattern=strided");
  EXPECT_EQ(record.flags.all().size(), 4U);

  config::FlagValues flags;
  take_kept_flags(R"({"pack_lookahead": 8, "upgraded": ["push-dtype=q4"]})", flags);
  EXPECT_EQ(flags.text("upgraded"), "pack-lookahead=8");
}

TEST(AcceptTodaysRules, OtherTokensNeedTheSameFilesAndOptions) {
  const auto accepts = [](const char* version, const char* data, const char* digest) {
    Record stored({{kRecipeVersion, version}, {"data", "/none/a.jsonl"}},
                  R"("sources": [{"content_sha256": "1"}])");
    config::FlagValues flags = stored.flags;
    flags.set("data", {data, data, "argv"});
    std::string check =
        strf(R"({{"cache": "d", "sources": [{{"content_sha256": "{}"}}]}})", digest);
    const bool accepted =
        accept_todays_rules({stored.flags, stored.check}, {flags, check, 3}).has_value();
    EXPECT_EQ(last_upgraded_term(stored.flags), accepted ? 3U : 0U);
    return accepted;
  };
  EXPECT_TRUE(accepts("4", "/none/moved.jsonl", "1"));
  EXPECT_FALSE(accepts("4", "/none/a.jsonl", "2"));
  EXPECT_FALSE(accepts("4", "/none/a.jsonl#rows=5", "1"));
  EXPECT_TRUE(accepts("5", "/none/a.jsonl", "1"));
}

TEST(KeptFlags, AnotherTrainersAdapterAndTodaysResultsHaveNone) {
  EXPECT_TRUE(kept_flags("{}").empty());
  EXPECT_TRUE(kept_flags(R"({"tuning": "lora", "base_quantization": "nf4", "recipe_version": "5",)"
                         R"("prompt_format": "auto"})")
                  .empty());
}

}  // namespace
}  // namespace yeto::migrate
