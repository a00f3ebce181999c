// SPDX-License-Identifier: Apache-2.0
// Goal: one recipe gives one file, whoever makes it and whatever dies meanwhile; rules and limits
// refuse before anything is published. Method: real sources and caches, scripted workers.
#include "yeto/data/build/build.h"

#include <signal.h>
#include <sys/wait.h>

#include <algorithm>
#include <cstdio>
#include <fstream>
#include <set>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/thread.h"
#include "yeto/data/build/cache_folder.h"
#include "yeto/data/build/cache_meta.h"
#include "yeto/data/build/fake_worker_testing.h"
#include "yeto/data/build/preview_reader.h"
#include "yeto/data/build/report.h"
#include "yeto/data/tokens/cache_writer.h"

namespace yeto::data {
namespace {

namespace fs = std::filesystem;

class Build : public ::testing::Test {
 protected:
  Build() : dir_(fs::temp_directory_path() / strf("yeto-build-{:x}", random_u64())) {
    fs::create_directories(dir_);
    hooks_.worker_command = fake_worker_command();
  }
  ~Build() override { fs::remove_all(dir_); }

  static std::string text_row(const std::string& text) { return strf(R"({{"text": "{}"}})", text); }
  static std::vector<std::string> rows(int count) {
    std::vector<std::string> out;
    for (int i = 0; i < count; ++i) {
      out.push_back(
          text_row(strf("row {} {}", i, std::string(static_cast<std::size_t>(i % 50), 'x'))));
    }
    return out;
  }
  std::string write(const std::string& name, const std::vector<std::string>& lines) const {
    std::ofstream file(dir_ / name);
    for (const std::string& line : lines) {
      file << line << '\n';
    }
    return (dir_ / name).string();
  }
  // Flags with a cache folder of their own unless `more` names one.
  FlagTexts flags(const std::string& data, const FlagTexts& more = {}) const {
    FlagTexts out = {
        {"data", {data}}, {"model", {"m"}}, {"cache-dir", {(dir_ / "cache").string()}}};
    for (const auto& [name, values] : more) {
      out[name] = values;
    }
    return out;
  }
  Result<BuiltCache> build(const FlagTexts& texts) const {
    YETO_ASSIGN(const BuildRecipe recipe, recipe_of(texts));
    YETO_ASSIGN(const BuildSettings settings, settings_of(texts));
    return build_cache(recipe, settings, hooks_);
  }
  std::string bytes_of(const FlagTexts& texts) const {
    const Result<BuiltCache> built = build(texts);
    if (!built) {
      ADD_FAILURE() << built.error().text();
      return "";
    }
    return read_text_file(built->path).value();
  }
  std::vector<std::string> caches() const {
    std::vector<std::string> out;
    for (const CacheFile& file : CacheFolder(dir_ / "cache").list()) {
      out.push_back(file.path.filename().string());
    }
    return out;
  }

  const fs::path dir_;
  BuildHooks hooks_;
};

TEST_F(Build, APreviewShowsTheSelectedRows) {
  const std::string file = write("a.jsonl", {text_row("one"), text_row("NOTE"), text_row("three")});
  std::vector<std::string> places;
  const auto preview = [&](const PreviewSelection& selection) {
    places.clear();
    EncodeOptions options;
    options.command = fake_worker_command();
    return read_preview(recipe_of(flags(file)).value(), options, selection,
                        [&](const PreviewRow& row, const std::string&) {
                          places.push_back(row.place.substr(row.place.rfind(':')));
                        });
  };
  EXPECT_TRUE(preview({.rows = 2}).value().starts_with("2 rows: "));
  EXPECT_EQ(places, (std::vector<std::string>{":1", ":2"}));
  EXPECT_TRUE(preview({.rows = 9}).value().ends_with("; rules matched: bos-in-text 1\n"));
  EXPECT_TRUE(preview({.rows = 9, .rule = "bos-in-text"}));
  EXPECT_EQ(places, std::vector<std::string>{":2"});
  EXPECT_TRUE(preview({.row = 3}));
  EXPECT_EQ(places, std::vector<std::string>{":3"});
  EXPECT_EQ(preview({.row = 4}).error().code, ErrorCode::kNotFound);
}

TEST_F(Build, APreviewRendersOnlyTheRowThatIsAskedFor) {
  std::vector<std::string> lines(10'000, text_row("DIE"));
  lines[9'000] = text_row("wanted");
  EncodeOptions options;
  options.command = fake_worker_command();
  const Result<std::string> totals =
      read_preview(recipe_of(flags(write("a.jsonl", lines))).value(), options, {.row = 9'001},
                   [](const PreviewRow&, const std::string&) {});
  EXPECT_TRUE(totals.value().starts_with("1 row: "));
}

TEST_F(Build, OnlyLongConversationsAreRenderedAgainForParts) {
  // A worker that gets such a row makes the file.
  const auto chat = [&](const std::string& file, std::size_t padding) {
    return strf(R"({{"messages": [{{"role": "user", "content": "DIE-ONCE:{};{}"}}, )"
                R"({{"role": "assistant", "content": "yes"}}]}})",
                (dir_ / file).string(), std::string(padding, 'x'));
  };
  const std::string data = write("a.jsonl", {chat("short", 0), chat("long", 3000)});
  write("short", {});
  write("long", {});
  const Sha256 whole = build(flags(data)).value().cache->digest();
  fs::remove(dir_ / "short");
  fs::remove(dir_ / "long");
  const BuiltCache parts = build(flags(data, {{"overlong", {"parts"}}})).value();
  EXPECT_FALSE(parts.found);
  EXPECT_EQ(parts.cache->digest(), whole);  // This worker splits nothing.
  EXPECT_FALSE(fs::exists(dir_ / "short"));
  EXPECT_TRUE(fs::exists(dir_ / "long"));
}

TEST_F(Build, ASampleEstimatesLargeDataUntilItIsCounted) {
  std::vector<std::string> lines;
  for (std::size_t i = 0; i < 30'000; ++i) {  // Sorted by length, with a bad stretch near the end.
    lines.push_back(
        text_row(strf("{} {}{}", i, i / 1000 == 27 ? "DROP" : "", std::string(100 + i / 30, 'x'))));
  }
  lines[25'001] = text_row(std::string(5'000, 'x'));
  const std::string data = write("a.jsonl", lines);
  const FlagTexts sampled = flags(data, {{std::string(kSampleRows), {"true"}}});
  const DataSummary estimate = summary_of(build(sampled).value()).value();
  EXPECT_GT(estimate.meta.imputed_rows, 15'000U);
  FlagTexts intolerant = sampled;
  intolerant["max-dropped"] = {"2"};
  EXPECT_EQ(build(intolerant).error().code, ErrorCode::kData);

  const DataSummary exact = summary_of(build(flags(data)).value()).value();
  EXPECT_FALSE(exact.found);
  EXPECT_EQ(exact.meta.imputed_rows, 0U);
  EXPECT_EQ(estimate.rows_read, exact.rows_read);
  EXPECT_EQ(estimate.longest(), exact.longest());
  EXPECT_NEAR(static_cast<double>(estimate.source_rows), 29'000, 100);
  EXPECT_NEAR(
      static_cast<double>(estimate.counts.tokens) / static_cast<double>(exact.counts.tokens), 1,
      0.01);
  EXPECT_EQ(caches().size(), 1U);
  EXPECT_EQ(build(sampled).value().path, exact.cache);
}

TEST_F(Build, TheFileIsTheSameForAnyNumberOfWorkers) {
  std::vector<std::string> lines = rows(3000);
  lines[77] = text_row("NOTE");
  lines[1200] = text_row("DROP");
  lines[1300] = text_row("TWICE");
  lines[2000] = R"({"text": 5})";
  const std::string data = write("a.jsonl", lines);
  hooks_.worker_command = fake_worker_command("slow");
  std::set<std::string> files;
  for (const char* workers : {"1", "2", "5"}) {
    files.insert(bytes_of(
        flags(data, {{"stream-workers", {workers}}, {"cache-dir", {(dir_ / workers).string()}}})));
  }
  EXPECT_EQ(files.size(), 1U);
  EXPECT_GT(files.begin()->size(), 10'000U);
}

TEST_F(Build, NeitherNameNorPlaceOfAFileChangesTheCache) {
  const std::string first = write("a.jsonl", rows(20));
  fs::create_directories(dir_ / "other");
  const std::string second = write("other/b.jsonl", rows(20));
  EXPECT_EQ(bytes_of(flags(first, {{"cache-dir", {(dir_ / "1").string()}}})),
            bytes_of(flags(second, {{"cache-dir", {(dir_ / "2").string()}}})));
}

TEST_F(Build, AKilledWorkerChangesNothing) {
  std::vector<std::string> lines = rows(1500);
  const std::string plain =
      bytes_of(flags(write("a.jsonl", lines), {{"cache-dir", {(dir_ / "1").string()}}}));
  // The worker dies once of a row whose text is the same in both builds.
  const fs::path mark = dir_ / "died";
  lines[700] = text_row("DIE-ONCE:" + mark.string() + ";");
  const std::string data = write("b.jsonl", lines);
  const std::string dying = bytes_of(flags(data, {{"cache-dir", {(dir_ / "2").string()}}}));
  ASSERT_TRUE(fs::exists(mark));
  EXPECT_EQ(dying, bytes_of(flags(data, {{"cache-dir", {(dir_ / "3").string()}}})));
  EXPECT_NE(dying, plain);
}

TEST_F(Build, ARowThatKillsWorkersIsNamed) {
  std::vector<std::string> lines = rows(300);
  lines[41] = text_row("DIE");
  const Result<BuiltCache> built = build(flags(write("a.jsonl", lines)));
  ASSERT_FALSE(built);
  EXPECT_EQ(built.error().code, ErrorCode::kData);
  EXPECT_NE(built.error().where.find("a.jsonl:42"), std::string::npos) << built.error().text();
  EXPECT_TRUE(caches().empty());
}

TEST_F(Build, ASecondBuildFindsTheFirst) {
  const std::string data = write("a.jsonl", rows(10));
  const Result<BuiltCache> first = build(flags(data));
  ASSERT_TRUE(first) << first.error().text();
  EXPECT_FALSE(first->found);
  const Result<BuiltCache> second = build(flags(data, {{"stream-workers", {"3"}}}));
  ASSERT_TRUE(second) << second.error().text();
  EXPECT_TRUE(second->found);
  EXPECT_EQ(first->path, second->path);
  EXPECT_EQ(first->cache->digest(), second->cache->digest());
}

TEST_F(Build, BuildersThatStartTogetherMakeItOnce) {
  const std::string data = write("a.jsonl", rows(2000));
  std::vector<Result<BuiltCache>> built(4, fail(ErrorCode::kInternal, "not run"));
  std::vector<JoiningThread> threads;
  for (Result<BuiltCache>& one : built) {
    threads.emplace_back([&, this] { one = build(flags(data)); });
  }
  threads.clear();
  int made = 0;
  for (const Result<BuiltCache>& one : built) {
    ASSERT_TRUE(one) << one.error().text();
    made += one->found ? 0 : 1;
    EXPECT_EQ(one->cache->digest(), built.front()->cache->digest());
  }
  EXPECT_EQ(made, 1);
}

// The builder is a process of its own here, and dies before each of its file operations.
TEST_F(Build, AKilledBuilderLeavesNoFileUnderTheFinalName) {
  const std::string data = write("a.jsonl", rows(400));
  int steps = 0;
  for (bool more = true; more; ++steps) {
    const pid_t child = ::fork();
    ASSERT_GE(child, 0);
    if (child == 0) {
      int left = steps;
      hooks_.before_step = [&](std::string_view) -> Status {
        if (left-- == 0) {
          ::kill(::getpid(), SIGKILL);
        }
        return Unit{};
      };
      ::_exit(build(flags(data)) ? 0 : 1);
    }
    int status = 0;
    ASSERT_EQ(::waitpid(child, &status, 0), child);
    more = WIFSIGNALED(status);
    ASSERT_TRUE(more || WEXITSTATUS(status) == 0);
    for (const std::string& name : caches()) {
      EXPECT_TRUE(TokenCache::open(dir_ / "cache" / name)) << name << " after step " << steps;
    }
  }
  EXPECT_GE(steps, 5);
  const Result<BuiltCache> whole = build(flags(data));
  ASSERT_TRUE(whole) << whole.error().text();
  // What the dead left behind goes with the next build.
  ASSERT_TRUE(build(flags(write("b.jsonl", rows(3)))));
  for (const auto& entry : fs::directory_iterator(dir_ / "cache")) {
    EXPECT_FALSE(unfinished_cache(entry.path())) << entry.path();
  }
}

TEST_F(Build, TooManyBrokenRowsAreRefusedWithTheTable) {
  std::vector<std::string> lines = rows(20);
  lines[4] = R"({"text": 5})";
  lines[9] = text_row("DROP");
  const std::string data = write("a.jsonl", lines);
  const Result<BuiltCache> refused = build(flags(data, {{"max-dropped", {"5"}}}));
  ASSERT_FALSE(refused);
  EXPECT_EQ(refused.error().code, ErrorCode::kData);
  for (const char* word : {"a.jsonl:5", "schema", "a.jsonl:10", "template", "it says no"}) {
    EXPECT_NE(refused.error().text().find(word), std::string::npos) << refused.error().text();
  }
  EXPECT_TRUE(caches().empty());
  const Result<BuiltCache> taken = build(flags(data, {{"max-dropped", {"10"}}}));
  ASSERT_TRUE(taken) << taken.error().text();
  EXPECT_EQ(taken->cache->counts().rows, 18U);
  // A cache that is there is judged by the same words.
  EXPECT_EQ(build(flags(data, {{"max-dropped", {"5"}}})).error().text(), refused.error().text());
}

TEST_F(Build, StrictRefusesNotesToo) {
  std::vector<std::string> lines = rows(20);
  lines[4] = text_row("NOTE");
  const std::string data = write("a.jsonl", lines);
  ASSERT_TRUE(build(flags(data)));
  const Result<BuiltCache> refused = build(flags(data, {{"strict", {"true"}}}));
  ASSERT_FALSE(refused);
  EXPECT_EQ(error_exit_code(refused.error().code), 65);
}

TEST_F(Build, DataWithoutATargetIsRefusedWithCausesAndFlags) {
  const Result<BuiltCache> refused =
      build(flags(write("a.jsonl", {text_row("BLANK 1"), text_row("BLANK 2")})));
  ASSERT_FALSE(refused);
  EXPECT_EQ(error_exit_code(refused.error().code), 65);
  const std::string text = refused.error().text();
  for (const char* word : {"no token in the data contributes to the loss", "1.", "2.", "3.",
                           "--train-on", "--data-format"}) {
    EXPECT_NE(text.find(word), std::string::npos) << text;
  }
  EXPECT_TRUE(caches().empty());
}

TEST_F(Build, EqualRowsAreCountedAndLeftOutOnRequest) {
  std::vector<std::string> lines = rows(20);
  lines[7] = lines[3];
  const std::string data = write("a.jsonl", lines);
  const Result<BuiltCache> off = build(flags(data));
  ASSERT_TRUE(off) << off.error().text();
  EXPECT_EQ(off->cache->counts().rows, 20U);
  EXPECT_EQ(off->rules.of(Rule::kDuplicate).noted, 1U);
  const Result<BuiltCache> row = build(flags(data, {{"dedup", {"row"}}}));
  ASSERT_TRUE(row) << row.error().text();
  EXPECT_EQ(row->cache->counts().rows, 19U);
  ASSERT_EQ(row->rules.of(Rule::kDuplicate).dropped, 1U);
  EXPECT_NE(row->rules.of(Rule::kDuplicate).first[0].place.text.find(":8"), std::string::npos);
}

std::vector<std::vector<std::int32_t>> ids_of(const BuiltCache& built) {
  std::vector<std::vector<std::int32_t>> out;
  for (const RowEntry& row : built.cache->rows()) {
    built.cache->copy_ids(row, 0, out.emplace_back(row.tokens));
  }
  return out;
}

TEST_F(Build, ReadyIdsStayAsTheyAreButForTheBeginToken) {
  const FlagTexts texts =
      flags(write("a.jsonl", {R"({"input_ids": [1, 299, 7, 10]})",
                              R"({"input_ids": [5, 6, 7], "labels": [-100, 6, -100]})",
                              R"({"input_ids": [5, 6]})"}));
  const Result<BuiltCache> plain = build(texts);
  ASSERT_TRUE(plain) << plain.error().text();
  EXPECT_EQ(ids_of(*plain),
            (std::vector<std::vector<std::int32_t>>{{1, 299, 7, 10}, {5, 6, 7}, {5, 6}}));
  hooks_.worker_command = fake_worker_command("begins");
  fs::remove_all(dir_ / "cache");
  const Result<BuiltCache> begun = build(texts);
  ASSERT_TRUE(begun) << begun.error().text();
  EXPECT_EQ(ids_of(*begun),
            (std::vector<std::vector<std::int32_t>>{{1, 299, 7, 10}, {1, 5, 6, 7}, {1, 5, 6}}));
  const std::span<const RowEntry> rows = begun->cache->rows();
  EXPECT_TRUE(std::ranges::equal(begun->cache->spans(rows[1]), std::vector<Span>{{2, 3, 1}}));
  EXPECT_EQ(rows[2].targets, 2U) << "its first id is predicted from the begin token";
  for (const RowEntry& row : rows) {
    EXPECT_EQ(row.flags & kBeginTokenRow, kBeginTokenRow);
  }
}

TEST_F(Build, ByPromptAlsoReadyIdsAreCompared) {
  const Result<BuiltCache> built =
      build(flags(write("a.jsonl", {R"({"input_ids": [5, 6, 7], "labels": [-100, -100, 7]})",
                                    R"({"input_ids": [5, 6, 8, 9], "labels": [-100, -100, 8, 9]})",
                                    R"({"input_ids": [5, 7, 8], "labels": [-100, -100, 8]})",
                                    R"({"input_ids": [3, 4], "labels": [3, 4]})",
                                    R"({"input_ids": [4, 3], "labels": [4, -100]})"}),
                  {{"dedup", {"prompt"}}, {"max-dropped", {"50"}}}));
  ASSERT_TRUE(built) << built.error().text();
  EXPECT_EQ(built->rules.of(Rule::kDuplicate).dropped, 1U);
  EXPECT_EQ(built->rules.of(Rule::kDuplicate).first[0].place.number, 2U);
}

TEST_F(Build, TheSummaryTellsGrowthAndSmallShares) {
  std::string ids = "1";
  for (int i = 0; i < 300; ++i) {
    ids += ",2";
  }
  const std::string rare = strf(R"({{"input_ids": [{}], "loss_weights": [0,1)", ids);
  std::string weights;
  for (int i = 0; i < 299; ++i) {
    weights += ",0";
  }
  const Result<BuiltCache> few = build(flags(write("a.jsonl", {rare + weights + "]}"})));
  ASSERT_TRUE(few) << few.error().text();
  EXPECT_NE(
      summary_text(*summary_of(*few)).find("only 0.33 % of the tokens contribute to the loss"),
      std::string::npos);
  // Each row of the same length, one of them as two samples: 4 for 3.
  const Result<BuiltCache> grown =
      build(flags(write("b.jsonl", {text_row("TWICE"), text_row("ABCDE"), text_row("FGHIJ")})));
  ASSERT_TRUE(grown) << grown.error().text();
  EXPECT_NE(summary_text(*summary_of(*grown))
                .find("3 kept, expanded to 4 samples with 1.3 times as many tokens"),
            std::string::npos)
      << summary_text(*summary_of(*grown));
}

std::set<std::string> held_out(const BuiltCache& built) {
  std::set<std::string> out;
  const std::vector<std::vector<std::int32_t>> ids = ids_of(built);
  for (std::size_t i = 0; i < ids.size(); ++i) {
    if ((built.cache->rows()[i].flags & kValidationRow) != 0) {
      out.emplace(ids[i].begin(), ids[i].end());
    }
  }
  return out;
}

TEST_F(Build, HeldOutRowsStayHeldOutWhenRowsAreAdded) {
  std::vector<std::string> lines = rows(400);
  lines[399] = lines[0];  // equal rows are on one side
  const FlagTexts split = {{"val-fraction", {"0.1"}}};
  const Result<BuiltCache> before = build(flags(write("a.jsonl", lines), split));
  for (int i = 0; i < 100; ++i) {
    lines.insert(lines.begin(), text_row(strf("more {}", i)));
  }
  const Result<BuiltCache> after = build(flags(write("b.jsonl", lines), split));
  ASSERT_TRUE(before && after);
  const std::set<std::string> old = held_out(*before);
  const std::set<std::string> now = held_out(*after);
  EXPECT_GT(old.size(), 15U);
  EXPECT_LT(old.size(), 80U);
  EXPECT_TRUE(std::includes(now.begin(), now.end(), old.begin(), old.end()));
  for (const std::string& row : now) {
    EXPECT_TRUE(old.contains(row) || row.find("more") != std::string::npos) << row;
  }
}

TEST_F(Build, ARowOfValDataIsNotTrainedWhereDataHasItToo) {
  const std::vector<std::string> lines = rows(10);
  const std::string judge = write("v.jsonl", {lines[3], text_row("judge me")});
  for (const char* dedup : {"off", "row"}) {
    const Result<BuiltCache> built =
        build(flags(write("a.jsonl", lines), {{"val-data", {judge}}, {"dedup", {dedup}}}));
    ASSERT_TRUE(built) << built.error().text();
    EXPECT_EQ(held_out(*built).size(), 2U) << dedup;
    EXPECT_EQ(summary_of(*built)->held_out_rows, 3U) << dedup;
  }
}

TEST_F(Build, ValRowsHoldsOutThatMany) {
  const Result<BuiltCache> built = build(flags(write("a.jsonl", rows(100)), {{"val-rows", {"7"}}}));
  ASSERT_TRUE(built) << built.error().text();
  EXPECT_EQ(held_out(*built).size(), 7U);
  EXPECT_EQ(summary_of(*built)->held_out_rows, 7U);
}

TEST_F(Build, TheSummaryTellsWhatEachSourceGivesToAnEpoch) {
  const std::string few = write("a.jsonl", rows(10));
  const std::string many = write("b.jsonl", rows(30));
  const std::string judge = write("v.jsonl", {text_row("judge me")});
  const auto shares = [&](const std::string& of_few, const std::string& of_many) {
    const FlagTexts more = {{"data", {few + of_few, many + of_many}}, {"val-data", {judge}}};
    const Result<BuiltCache> built = build(flags("", more));
    const DataSummary summary = summary_of(built.value()).value();
    EXPECT_EQ(summary.mixture.size(), 2U);
    EXPECT_EQ(summary.sources[2].share.rows, 0.0);
    EXPECT_TRUE(summary.sources[2].word.held_out);
    EXPECT_NEAR(summary.sources[0].share.tokens + summary.sources[1].share.tokens, 1, 1e-12);
    return strf("{:.3f} {:.3f}", summary.sources[0].share.rows, summary.sources[1].share.rows);
  };
  EXPECT_EQ(shares("", ""), "0.250 0.750");
  EXPECT_EQ(shares("#repeat=3", ""), "0.500 0.500");
  EXPECT_EQ(shares("#weight=4", "#weight=1"), "0.800 0.200");
  EXPECT_TRUE(summary_of(build(flags(few)).value())->mixture.empty());
}

TEST_F(Build, ValDataIsHeldOutWhole) {
  const Result<BuiltCache> built =
      build(flags(write("a.jsonl", rows(10)),
                  {{"val-data", {write("v.jsonl", {text_row("judge me")})}}, {"max-rows", {"5"}}}));
  ASSERT_TRUE(built) << built.error().text();
  EXPECT_EQ(built->cache->counts().rows, 6U);
  EXPECT_EQ(held_out(*built).size(), 1U);
}

TEST_F(Build, OneAboveTheCapIsRefused) {
  const std::string data = write("a.jsonl", rows(3000));
  const Result<BuiltCache> refused = build(flags(data, {{"cache-max", {"50000"}}}));
  ASSERT_FALSE(refused);
  EXPECT_NE(refused.error().hint.find("--cache-max"), std::string::npos) << refused.error().text();
  EXPECT_TRUE(caches().empty());
}

TEST_F(Build, ADamagedCacheIsMadeAgain) {
  const std::string data = write("a.jsonl", rows(10));
  const fs::path path = build(flags(data))->path;
  fs::resize_file(path, 5000);
  const Result<BuiltCache> again = build(flags(data));
  ASSERT_TRUE(again) << again.error().text();
  EXPECT_FALSE(again->found);
  EXPECT_EQ(again->cache->counts().rows, 10U);
}

TEST_F(Build, ACancelledBuildEndsSoonAndLeavesNothing) {
  hooks_.cancelled = [] { return true; };
  const Result<BuiltCache> built = build(flags(write("a.jsonl", rows(5000))));
  ASSERT_FALSE(built);
  EXPECT_EQ(built.error().code, ErrorCode::kClosed);
  EXPECT_TRUE(caches().empty());
}

TEST_F(Build, MetaKeepsWhatTheRulesSaid) {
  std::vector<std::string> lines = rows(100);
  for (int i = 0; i < 25; ++i) {
    lines[static_cast<std::size_t>(i)] = text_row(strf("NOTE {}", i));
  }
  const std::string data = write("a.jsonl", lines);
  const Result<BuiltCache> made = build(flags(data));
  const Result<BuiltCache> found = build(flags(data));
  ASSERT_TRUE(made && found && found->found);
  EXPECT_EQ(made->rules.text(), found->rules.text());
  EXPECT_EQ(found->rules.of(Rule::kBosInText).noted, 25U);
}

// ---- the key and the folder
// --------------------------------------------------------------------------------

class Key : public Build {
 protected:
  std::string key(const FlagTexts& texts) const {
    const Result<BuiltCache> built = build(texts);
    return built ? built->path.stem().string() : built.error().text();
  }
};

TEST_F(Key, OnlyWhatChangesTheBytesChangesIt) {
  const std::string data = write("a.jsonl", rows(10));
  const std::string plain = key(flags(data));
  EXPECT_EQ(plain.size(), 64U) << plain;
  for (const FlagTexts& same : {FlagTexts{{"stream-workers", {"2"}}},
                                {{"max-dropped", {"50"}}},
                                {{"data", {data + "#weight=0.5"}}},
                                {{"data", {data + "#repeat=3"}}},
                                {{"val-seed", {"9"}}},
                                {{"data-format", {"text"}}}}) {
    EXPECT_EQ(key(flags(data, same)), plain) << same.begin()->first;
  }
  std::set<std::string> others;
  const std::vector<FlagTexts> changes = {{{"template-arg", {"enable_thinking=false"}}},
                                          {{"template-arg", {"enable_thinking=true"}}},
                                          {{"train-on", {"all"}}},
                                          {{"reasoning", {"strip"}}},
                                          {{"train-reasoning", {"no"}}},
                                          {{"train-tool-calls", {"no"}}},
                                          {{"assistant-mask-mode", {"spans"}}},
                                          {{"allow-special-tokens", {"true"}}},
                                          {{"keep-empty", {"true"}}},
                                          {{"lossy", {"true"}}},
                                          {{"dedup", {"row"}}},
                                          {{"max-rows", {"5"}}},
                                          {{"max-row-bytes", {"9999"}}},
                                          {{"val-rows", {"2"}}},
                                          {{"val-rows", {"2"}}, {"val-seed", {"1"}}},
                                          {{"data", {data + "#rows=5"}}},
                                          {{"data", {write("b.jsonl", rows(11))}}}};
  for (const FlagTexts& change : changes) {
    const std::string other = key(flags(data, change));
    EXPECT_NE(other, plain) << change.begin()->first;
    EXPECT_TRUE(others.insert(other).second) << change.begin()->first;
  }
}

TEST_F(Build, TheFolderKeepsWhatWasUsedLast) {
  std::vector<fs::path> made;
  for (int i = 0; i < 4; ++i) {
    const Result<BuiltCache> built = build(flags(write(strf("{}.jsonl", i), rows(5 + i))));
    ASSERT_TRUE(built) << built.error().text();
    made.push_back(built->path);
    fs::last_write_time(made.back(), fs::file_time_type::clock::now() - std::chrono::hours(10 - i));
  }
  const CacheFolder folder(dir_ / "cache");
  ASSERT_TRUE(folder.touch(made[0]));  // the oldest is used again
  const auto reader = TokenCache::open(made[1]);
  ASSERT_TRUE(reader);
  const auto removed = folder.shrink(fs::file_size(made[0]) + fs::file_size(made[1]));
  ASSERT_TRUE(removed);
  ASSERT_EQ(removed->size(), 2U);
  EXPECT_TRUE(fs::exists(made[0]));
  EXPECT_TRUE(fs::exists(made[1])) << "a reader has it open";
  EXPECT_FALSE(fs::exists(made[2]) || fs::exists(made[3]));
  EXPECT_FALSE(fs::exists(names_file(made[2])));
}

TEST(BuildRecipe, WrongFlagsAreRefusedByName) {
  const FlagTexts good = {{"data", {"a.jsonl"}}, {"model", {"m"}}};
  ASSERT_TRUE(recipe_of(good));
  const std::vector<std::pair<FlagTexts, std::string>> bad = {
      {{{"model", {"m"}}}, "--data is missing"},
      {{{"data", {"a"}}, {"colour", {"red"}}}, "--colour"},
      {{{"data", {"a"}}, {"val-rows", {"x"}}}, "--val-rows"},
      {{{"data", {"a"}}, {"reasoning", {"loud"}}}, "--reasoning"},
      {{{"data", {"a"}}, {"template-arg", {"x"}}}, "--template-arg"},
      {{{"data", {"a"}}, {"val-data", {"b#weight=2"}}}, "cannot have a weight or a repeat"},
      {{{"data", {"a"}}, {"val-rows", {"1"}}, {"val-fraction", {"0.5"}}}, "cannot be combined"}};
  for (const auto& [texts, words] : bad) {
    const Result<BuildRecipe> recipe = recipe_of(texts);
    ASSERT_FALSE(recipe) << words;
    EXPECT_NE(recipe.error().text().find(words), std::string::npos) << recipe.error().text();
  }
}

TEST(Progress, TellsShareRateAndTimeLeft) {
  BuildProgress progress;
  progress.bytes = 250;
  progress.bytes_total = 1000;
  progress.rows = 1234;
  progress.tokens = 5000;
  progress.dropped = 2;
  progress.seconds = 10;
  const std::string bar = progress_bar(progress);
  for (const char* word : {"25 %", "1,234 rows", "5,000 tokens", "500/s", "2 dropped", "30"}) {
    EXPECT_NE(bar.find(word), std::string::npos) << bar;
  }
  EXPECT_NE(progress_json(progress).find(R"("left_s": 30)"), std::string::npos);
  const std::optional<BuildProgress> read = parse_progress(progress_json(progress));
  ASSERT_TRUE(read);
  EXPECT_EQ(progress_bar(*read), progress_bar(progress));
  EXPECT_FALSE(parse_progress("error[E_DATA]: no row has a target"));
  EXPECT_FALSE(parse_progress("[1]"));
}

TEST(BuildRecipe, CredentialsInTheUrlOfAStoreAreRefusedAndNotShown) {
  for (const char* url : {"s3://key:secret@bucket/x", "az://box/x?sig=secret"}) {
    const Result<BuildSettings> refused = settings_of({{"cache-store", {url}}});
    ASSERT_FALSE(refused);
    EXPECT_EQ(refused.error().text().find("secret"), std::string::npos);
  }
  EXPECT_TRUE(settings_of({{"cache-store", {"abfss://box@account.example/x"}}}));
}

TEST(Progress, WithoutATerminalALineComesEveryTenSeconds) {
  ::testing::internal::CaptureStderr();
  ProgressPrinter printer(stderr, false);
  for (Nanos now = kSecond; now <= 31 * kSecond; now += 100 * kMillisecond) {
    printer.show({}, now);
  }
  const std::string said = ::testing::internal::GetCapturedStderr();
  EXPECT_EQ(std::count(said.begin(), said.end(), '\n'), 3);
}

}  // namespace
}  // namespace yeto::data

int main(int argc, char** argv) { return yeto::data::main_with_fake_worker(argc, argv); }
