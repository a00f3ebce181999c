// SPDX-License-Identifier: Apache-2.0
// Goal: a --data word means one thing, and what it means never depends on names or luck. Method:
// folders made on the spot.
#include "yeto/data/rows/sources.h"

#include <gtest/gtest.h>

#include <cstdlib>

#include "yeto/data/rows/glob.h"
#include "yeto/data/rows/rows_testing.h"

namespace yeto::data {
namespace {

constexpr std::string_view kRow = R"({"text":"a"})";

std::string refusal(const std::string& word) {
  const Result<std::vector<Source>> found = find_sources(recipe_of({word}));
  return found ? "found" : found.error().what;
}

std::vector<std::string> names_of(const std::string& word, const TestFolder& folder) {
  const Result<std::vector<Source>> found = find_sources(recipe_of({word}));
  std::vector<std::string> names;
  EXPECT_TRUE(found) << (found ? "" : found.error().text());
  for (const SourceFile& file : found ? found->front().files : std::vector<SourceFile>{}) {
    names.push_back(file.name.substr((folder / "").size()));
  }
  return names;
}

using Names = std::vector<std::string>;

TEST(SourceWord, OptionsFollowTheFirstHash) {
  const Result<SourceWord> word =
      parse_source("a%23b.jsonl#weight=0.3,format=openai,split=train,rows=5000,config=c");
  ASSERT_TRUE(word);
  EXPECT_EQ(word->place, "a#b.jsonl");
  EXPECT_EQ(word->weight, 0.3);
  EXPECT_EQ(word->format, RowFormat::kOpenai);
  EXPECT_EQ(word->split, "train");
  EXPECT_EQ(word->rows, 5000U);
  EXPECT_EQ(word->config, "c");
  EXPECT_EQ(parse_source("a.jsonl#")->place, "a.jsonl");
  EXPECT_EQ(parse_source("a.jsonl#repeat=2")->repeat, 2U);
}

TEST(SourceWord, OddOptionsAreRefused) {
  const std::pair<const char*, ErrorCode> cases[] = {
      {"", ErrorCode::kUsage},
      {"#rows=1", ErrorCode::kUsage},
      {"a#wieght=1", ErrorCode::kUsage},
      {"a#weight", ErrorCode::kUsage},
      {"a#weight=", ErrorCode::kUsage},
      {"a#weight=x", ErrorCode::kType},
      {"a#weight=0", ErrorCode::kRange},
      {"a#weight=-1", ErrorCode::kRange},
      {"a#weight=inf", ErrorCode::kRange},
      {"a#weight=nan", ErrorCode::kRange},
      {"a#rows=0", ErrorCode::kRange},
      {"a#rows=1.5", ErrorCode::kType},
      {"a#rows=1k", ErrorCode::kType},
      {"a#format=csv", ErrorCode::kType},
      {"a#rows=1,rows=2", ErrorCode::kConflict},
      {"a#repeat=1000001", ErrorCode::kRange},
      {"a#weight=1,repeat=2", ErrorCode::kConflict},
      {"a#rows=1,,", ErrorCode::kUsage},
  };
  for (const auto& [text, code] : cases) {
    const Result<SourceWord> word = parse_source(text);
    ASSERT_FALSE(word) << text;
    EXPECT_EQ(word.error().code, code) << text << word.error().text();
  }
}

TEST(SourceWord, AnotherPlaceKeepsTheOptions) {
  const SourceWord word = parse_source("a%23b.jsonl#weight=0.3,rows=5").value();
  EXPECT_EQ(text_with_place(word, "/x/a#b.jsonl"), "/x/a%23b.jsonl#weight=0.3,rows=5");
  EXPECT_EQ(text_with_place(parse_source("a").value(), "/a"), "/a");
  const std::string commit(40, 'c');
  EXPECT_EQ(text_at_commit(parse_source("org/set@main#split=test").value(), commit),
            "org/set@" + commit + "#split=test");
  EXPECT_EQ(text_at_commit(parse_source("hub:set").value(), commit), "hub:set@" + commit);
}

TEST(Sources, APlaceMeansTheSameInEveryFolder) {
  const TestFolder folder;
  folder.write("in [it]/d/a.jsonl", kRow);
  const std::filesystem::path before = std::filesystem::current_path();
  std::filesystem::current_path(folder / "in [it]");
  const std::string file = absolute_place("./d/a.jsonl");
  const std::string pattern = absolute_place("d/*.jsonl");
  std::filesystem::current_path(before);
  EXPECT_EQ(file, folder / "in [it]/d/a.jsonl");
  EXPECT_EQ(refusal(pattern), "found") << pattern;
  EXPECT_EQ(absolute_place("/a/../b"), "/a/../b");
}

TEST(Sources, WhatIsOnThisMachineIsFoundWithoutANetwork) {
  const TestFolder folder;
  const auto here = [](const std::string& word) {
    Source source;
    source.word = parse_source(word).value();
    const Result<bool> found = find_here(source);
    return !found ? found.error().what : *found ? strf("{} files", source.files.size()) : "away";
  };
  folder.write("d/a.jsonl", kRow);
  folder.write("d/b.jsonl", kRow);
  EXPECT_EQ(here(folder / "d"), "2 files");
  EXPECT_EQ(here("s3://bucket/rows/"), "away");
  EXPECT_EQ(here("org/name@main"), "away");
  EXPECT_EQ(here("org/rows.jsonl"), "there is no such file or folder");
  EXPECT_EQ(here("org/rows.csv"), "away");
  EXPECT_EQ(here("rows.csv"), "there is no such file or folder");
  EXPECT_EQ(here("file://b.jsonl"), "a file:// URL needs an absolute path");
}

TEST(Sources, AFolderIsReadInByteOrderWithoutHiddenNames) {
  const TestFolder folder;
  for (const char* name : {"d/b.jsonl", "d/a/z.jsonl", "d/a-b.jsonl", "d/.hidden.jsonl",
                           "d/.git/x.jsonl", "d/B.jsonl", "d/README.md", "d/LICENSE"}) {
    folder.write(name, kRow);
  }
  EXPECT_EQ(names_of(folder / "d", folder),
            (Names{"d/B.jsonl", "d/a-b.jsonl", "d/a/z.jsonl", "d/b.jsonl"}));
}

TEST(Sources, SeveralKindsInAFolderAreCountedAndAPatternChooses) {
  const TestFolder folder;
  for (const char* name :
       {"d/a.jsonl", "d/b.jsonl", "d/c.parquet", "d/e/f.jsonl", "d/e/g/h.jsonl"}) {
    folder.write(name, kRow);
  }
  EXPECT_EQ(refusal(folder / "d"), "the data files have different types: 4 .jsonl, 1 .parquet");
  EXPECT_EQ(names_of(folder / "d/*.jsonl", folder), (Names{"d/a.jsonl", "d/b.jsonl"}));
  EXPECT_EQ(names_of(folder / "d/**/*.jsonl", folder),
            (Names{"d/a.jsonl", "d/b.jsonl", "d/e/f.jsonl", "d/e/g/h.jsonl"}));
  EXPECT_EQ(names_of(folder / "d/[b-z].jsonl", folder), (Names{"d/b.jsonl"}));
  EXPECT_EQ(refusal(folder / "d/*.json"), "no file matches the pattern");
}

TEST(Sources, ExtensionsAreReadInAnyCase) {
  const TestFolder folder;
  for (const char* name : {"d/a.csv.gz", "d/b.CSV.GZ", "d/README.MD"}) {
    folder.write(name, "");
  }
  EXPECT_EQ(names_of(folder / "d", folder), (Names{"d/a.csv.gz", "d/b.CSV.GZ"}));
  const SourceFile file = find_sources(recipe_of({folder / "d"})).value().front().files.back();
  EXPECT_EQ(file.kind, FileKind::kCsv);
  EXPECT_EQ(file.packing, Packing::kGzip);
  EXPECT_EQ(read_all(recipe_of({folder.write("rows.JSONL", kRow)})).rows.size(), 1U);
}

TEST(Sources, AStrayTableOrTextFileNeverJoinsTheRows) {
  const TestFolder folder;
  for (const char* name : {"d/a.jsonl", "d/notes.txt", "e/a.jsonl", "e/scores.csv"}) {
    folder.write(name, kRow);
  }
  EXPECT_EQ(refusal(folder / "d"), "the data files have different types: 1 .jsonl, 1 .txt");
  EXPECT_EQ(refusal(folder / "e"), "the data files have different types: 1 .csv, 1 .jsonl");
  EXPECT_TRUE(refusal(folder / "d/*").ends_with("notes.txt and files of other types"));
}

TEST(Sources, NamesThatNobodyReadsAreRefused) {
  const TestFolder folder;
  EXPECT_EQ(refusal(folder.write("a.xlsx", "")), "the file type (.xlsx) is not supported");
  EXPECT_EQ(find_sources(recipe_of({folder / "a.xlsx"})).error().hint,
            "save the sheet as CSV UTF-8, and pass that file");
  EXPECT_EQ(refusal(folder.write("a.parquet.gz", "")), "the file type (.gz) is not supported");
  EXPECT_EQ(refusal(folder / "missing"), "there is no such file or folder");
}

TEST(Sources, AMissingPathNeverBecomesAHubDataSet) {
  for (const char* word :
       {"./org/name", "org/rows.jsonl", "~/org", "../a", "a/b/c", "rows", "/a/b"}) {
    EXPECT_EQ(refusal(word), "there is no such file or folder") << word;
  }
  const TestFolder folder;
  EXPECT_EQ(refusal(folder.write("a.jsonl", kRow) + "@main"),
            "a local path cannot have a revision");
  EXPECT_EQ(parse_source("file:///b.jsonl#rows=1").value().place, "/b.jsonl");
  EXPECT_EQ(refusal("modal-volume://a/b.jsonl"), "no download folder is configured");
}

TEST(Sources, ARevisionIsForASingleDataSetOfTheHub) {
  const TestFolder folder;
  RowsRecipe recipe = recipe_of({folder.write("a.jsonl", kRow)});
  recipe.revision = "main";
  EXPECT_EQ(find_sources(recipe).error().code, ErrorCode::kConflict);
}

TEST(Sources, HomeIsExpanded) {
  const TestFolder folder;
  folder.write("rows.jsonl", kRow);
  const char* const before = std::getenv("HOME");
  const std::string kept = before == nullptr ? "" : before;
  ::setenv("HOME", (folder / "").c_str(), 1);
  EXPECT_EQ(refusal("~/rows.jsonl"), "found");
  ::setenv("HOME", kept.c_str(), 1);
}

TEST(Sources, TheDigestKnowsContentAndOrderButNoNames) {
  const TestFolder folder;
  const auto digest = [&](const std::string& word) {
    return hex(find_sources(recipe_of({word})).value().front().digest);
  };
  folder.write("a/1.jsonl", "x");
  folder.write("a/2.jsonl", "yy");
  folder.write("b/other.jsonl", "x");
  folder.write("b/zother.jsonl", "yy");
  folder.write("c/1.jsonl", "yy");
  folder.write("c/2.jsonl", "x");
  EXPECT_EQ(digest(folder / "a"), digest(folder / "b"));
  EXPECT_NE(digest(folder / "a"), digest(folder / "c"));
  // SHA-256 of (size as u64, SHA-256 of the content) per file, by another program.
  EXPECT_EQ(digest(folder / "a"),
            "d63dd6f0caaa74488a73fbe823e48b9a92609719fc8dd50461cb57d7938cc64b");
  RowsRecipe quick = recipe_of({folder / "a"});
  quick.digests = false;
  EXPECT_EQ(find_sources(quick).value().front().digest, Sha256{});
}

TEST(Sources, WeightsAreForAllOrNone) {
  const TestFolder folder;
  const std::string file = folder.write("a.jsonl", kRow);
  EXPECT_TRUE(find_sources(recipe_of({file + "#weight=1", file + "#weight=2"})));
  EXPECT_FALSE(find_sources(recipe_of({file + "#weight=1", file})));
  RowsRecipe held = recipe_of({file + "#weight=1", file});
  held.sources.back().held_out = true;
  EXPECT_TRUE(find_sources(held));
}

TEST(Sources, ASavedDataSetIsReadInItsOwnOrder) {
  const TestFolder folder;
  folder.write("s/dataset_info.json", "{}");
  folder.write(
      "s/state.json",
      R"({"_data_files":[{"filename":"b.arrow"},{"filename":"a.arrow"}],"_split":"train"})");
  folder.write("s/a.arrow", "1");
  folder.write("s/b.arrow", "2");
  EXPECT_EQ(names_of(folder / "s", folder), (Names{"s/b.arrow", "s/a.arrow"}));
  EXPECT_EQ(refusal((folder / "s") + "#split=test"), "there is no split test");

  folder.write("d/dataset_dict.json", R"({"splits":["train","test"]})");
  for (const char* split : {"train", "test"}) {
    folder.write(strf("d/{}/state.json", split), R"({"_data_files":[{"filename":"x.arrow"}]})");
    folder.write(strf("d/{}/x.arrow", split), "1");
  }
  EXPECT_EQ(names_of(folder / "d", folder), (Names{"d/train/x.arrow"}));
  EXPECT_EQ(names_of((folder / "d") + "#split=test", folder), (Names{"d/test/x.arrow"}));
  const Result<std::vector<Source>> missing =
      find_sources(recipe_of({(folder / "d") + "#split=dev"}));
  ASSERT_FALSE(missing);
  EXPECT_EQ(missing.error().hint, "available splits: train, test");

  folder.write("s/state.json", R"({"_data_files":[{"filename":"../../etc/x.arrow"}]})");
  EXPECT_NE(refusal(folder / "s").find("invalid file name"), std::string::npos);
}

TEST(Sources, LimitsCountRowsInReadingOrder) {
  const TestFolder folder;
  std::string rows;
  for (int i = 0; i < 10; ++i) {
    rows += strf(R"({{"text":"{}"}})", i) + "\n";
  }
  const std::string file = folder.write("a.jsonl", rows);
  RowsRecipe recipe = recipe_of({file + "#rows=3", file, file + "#rows=2"});
  EXPECT_EQ(read_all(recipe).rows.size(), 15U);
  recipe.max_rows = 7;
  EXPECT_EQ(read_all(recipe).rows.size(), 7U);
  recipe.sources.back().held_out = true;
  const ReadRows held = read_all(recipe);
  EXPECT_EQ(held.rows.size(), 9U);
  EXPECT_EQ(held.rows.back().place.source, 2U);
}

TEST(Glob, PatternsMatchWholePaths) {
  EXPECT_TRUE(matches_glob("**/*.jsonl", "a.jsonl"));
  EXPECT_TRUE(matches_glob("**/*.jsonl", "a/b/c.jsonl"));
  EXPECT_TRUE(matches_glob("a/**", "a/b/c"));
  EXPECT_TRUE(matches_glob("a*b*c", "a1b2b3c"));
  EXPECT_TRUE(matches_glob("[!a-c]?", "dx"));
  EXPECT_TRUE(matches_glob("a[", "a["));
  EXPECT_FALSE(matches_glob("*.jsonl", "a/b.jsonl"));
  EXPECT_FALSE(matches_glob("*", ".a"));
  EXPECT_FALSE(matches_glob("**/x", "a/.b/x"));
  EXPECT_FALSE(matches_glob("[!a-c]?", "bx"));
  EXPECT_FALSE(matches_glob("a", "a/b"));
  EXPECT_FALSE(matches_glob("a/b", "a"));
  EXPECT_FALSE(matches_glob(std::string(200, '*') + "b", std::string(200, 'a')));
}

}  // namespace
}  // namespace yeto::data
