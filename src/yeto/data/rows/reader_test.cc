// SPDX-License-Identifier: Apache-2.0
// Goal: files are read to the row and byte whatever they are packed in, damage is named with its
// place, and memory does not grow with the file. Method: small files of each kind, and what the
// rules say about them.
#include <gtest/gtest.h>
#include <zlib.h>
#include <zstd.h>

#include <cstdlib>

#include "yeto/data/rows/local_files.h"
#include "yeto/data/rows/records.h"
#include "yeto/data/rows/rows_testing.h"

namespace yeto::data {
namespace {

std::string text_row(std::string_view text) { return strf(R"({{"text":"{}"}})", text); }

std::string gzipped(std::string_view plain) {
  z_stream state{};
  EXPECT_EQ(::deflateInit2(&state, 6, Z_DEFLATED, 15 + 16, 8, Z_DEFAULT_STRATEGY), Z_OK);
  std::string out(plain.size() + 1000, '\0');
  std::string in(plain);
  state.next_in = reinterpret_cast<Bytef*>(in.data());
  state.avail_in = static_cast<uInt>(in.size());
  state.next_out = reinterpret_cast<Bytef*>(out.data());
  state.avail_out = static_cast<uInt>(out.size());
  EXPECT_EQ(::deflate(&state, Z_FINISH), Z_STREAM_END);
  out.resize(state.total_out);
  ::deflateEnd(&state);
  return out;
}

std::string zstd_packed(std::string_view plain) {
  std::string out(::ZSTD_compressBound(plain.size()), '\0');
  out.resize(::ZSTD_compress(out.data(), out.size(), plain.data(), plain.size(), 1));
  return out;
}

// "FILE:ROW: text" of the first row that the rule reported.
std::string first_report(const ReadRows& read, Rule rule) {
  const std::vector<RuleEntry>& first = read.report.of(rule).first;
  return first.empty() ? "none: " + read.what() : first[0].place.text + ": " + first[0].text;
}

std::string repeated(std::string_view text, std::size_t times) {
  std::string out;
  for (std::size_t i = 0; i < times; ++i) {
    out += text;
  }
  return out;
}

TEST(RowsReader, MarksBlankLinesAndLineEndsAreAccepted) {
  const ReadRows read = read_lines("\xef\xbb\xbf" + text_row("a") + "\r\n\r\n  \n" + text_row("b") +
                                   "\r\n" + text_row("c"));
  ASSERT_EQ(read.rows.size(), 3U) << read.what();
  EXPECT_TRUE(read.rows[1].place.text.ends_with("rows.jsonl:4"));
  EXPECT_EQ(read.rows[2].place.number, 5U);
  EXPECT_TRUE(read.report.text().empty());
}

TEST(RowsReader, TypesOfOneFieldMayDiffer) {
  std::string rows;
  for (int i = 0; i < 50; ++i) {
    rows += R"({"text":"a","extra":null})"
            "\n";
  }
  rows += R"({"text":"{\"looks\":\"like JSON\"}","extra":{"t":"5"}})"
          "\n"
          R"({"text":"b","extra":{"t":5}})"
          "\n"
          R"({"text":"c","extra":[1,"x"]})";
  const ReadRows read = read_lines(rows);
  EXPECT_EQ(read.rows.size(), 53U) << read.what();
  EXPECT_EQ(read.rows[50].json, R"({"kind":"text","text":"{\"looks\":\"like JSON\"}"})");
}

TEST(RowsReader, DamagedTextIsDroppedWithFileLineAndByte) {
  std::string rows;
  for (int i = 0; i < 16; ++i) {
    rows += text_row("0123456789") + "\n";
  }
  const std::size_t byte = rows.size() + 10;
  const ReadRows read = read_lines(rows + "{\"text\":\"a\xff\"}\n");
  EXPECT_EQ(read.rows.size(), 16U);
  EXPECT_EQ(read.dropped(Rule::kEncoding), 1U);
  const std::string said = first_report(read, Rule::kEncoding);
  EXPECT_NE(
      said.find(strf("rows.jsonl:17: a byte that is not UTF-8, at byte {} of the file", byte)),
      std::string::npos)
      << said;
  EXPECT_NE(said.find("iconv -f WINDOWS-1252"), std::string::npos);
  EXPECT_EQ(said.find("--lossy"), std::string::npos);
  EXPECT_NE(first_report(read_lines(text_row("\\ud83d")), Rule::kEncoding)
                .find("half of a surrogate pair"),
            std::string::npos);
  EXPECT_NE(first_report(read_lines(text_row("\\u0000")), Rule::kEncoding).find("NUL"),
            std::string::npos);
}

TEST(RowsReader, LossyReplacesAndCounts) {
  const ReadRows read = read_lines(
      text_row("a\xff") + "\n" + text_row("\\ud83d") + "\n" + text_row("b"), {.lossy = true});
  ASSERT_EQ(read.rows.size(), 3U) << read.what();
  EXPECT_EQ(read.rows[0].json, "{\"kind\":\"text\",\"text\":\"a\uFFFD\"}");
  EXPECT_EQ(read.noted(Rule::kEncoding), 2U);
  EXPECT_EQ(read_lines("{\"text\":", {.lossy = true}).dropped(Rule::kJson), 1U);
}

TEST(RowsReader, WiderUnitsAreNamed) {
  using namespace std::string_view_literals;
  EXPECT_NE(read_lines("\xff\xfe{\0\"\0"sv).what().find("UTF-16LE"), std::string::npos);
  EXPECT_NE(read_lines("\xfe\xff\0{"sv).what().find("UTF-16BE"), std::string::npos);
  EXPECT_NE(read_lines("{\0\"\0t\0"sv).what().find("UTF-16LE"), std::string::npos);
  EXPECT_NE(read_lines("\0{\0\""sv).what().find("UTF-16BE"), std::string::npos);
  EXPECT_NE(read_lines("\xff\xfe\0\0{\0\0\0"sv).what().find("UTF-32LE"), std::string::npos);
  EXPECT_NE(read_lines("\0\0\0{"sv).what().find("UTF-32BE"), std::string::npos);
}

TEST(RowsReader, ALineThatIsNoObjectIsDroppedWithItsCause) {
  const std::pair<std::string, std::string_view> cases[] = {
      {R"({"text":"b)", "unterminated string"},
      {R"({"text":[)", "it ends too early"},
      {"[1]", "not a JSON object but a list"},
      {R"([{"text":"b"}])", "not a JSON object but a list"},
      {R"({"text":"b","input":NaN})", "at column 21: `NaN}`; JSON has no NaN"},
      {R"({"text":"b","score":-Infinity})", "JSON has no Infinity"},
      {"{'text': 'b'}", "JSON needs double quotes"},
      {R"({"text":"b",})", "trailing comma"},
      {R"({"text":"b"},)", "trailing comma"},
      {"```json", "```json`; remove the Markdown code fence"},
      {"// rows", "`// rows`; JSON has no comments"},
      {"{\"text\":\u00a0\"b\"}", "no-break space"},
      {"{\"text\":" + std::string(100'000, '['), "nested too deeply (more than 200 levels)"}};
  const std::string good = repeated(text_row("a") + "\n", 3);
  for (const auto& [line, cause] : cases) {
    for (const bool first : {true, false}) {
      const ReadRows read = read_lines((first ? "" : good) + line + "\n" + good);
      EXPECT_EQ(read.rows.size(), first ? 3U : 6U) << cause << read.what();
      const std::string said = first_report(read, Rule::kJson);
      EXPECT_NE(said.find(first ? "rows.jsonl:1: " : "rows.jsonl:4: "), std::string::npos) << said;
      EXPECT_NE(said.find(cause), std::string::npos) << said;
    }
  }
  EXPECT_NE(read_lines("").what().find("the source has no rows"), std::string::npos);
}

TEST(RowsReader, AFileOfSomethingElseIsRefused) {
  const ReadRows prose = read_lines(repeated("x\n", 10'001));
  EXPECT_EQ(prose.what(), "10000 consecutive rows cannot be read");
  EXPECT_NE(prose.error.value_or(Error{}).where.find("rows.jsonl:1: "), std::string::npos);
  EXPECT_TRUE(read_lines(gzipped(text_row("a"))).what().ends_with("is compressed with gzip"));
  EXPECT_TRUE(read_lines("version https://git-lfs.github.com").what().ends_with("LFS pointer"));
}

TEST(RowsReader, OtherShapesOfJsonLinesGiveTheSameRows) {
  const std::string a = text_row("a");
  const std::string b = text_row("b");
  const std::vector<std::string> expected = read_lines(a + "\n" + b).texts();
  ASSERT_EQ(expected.size(), 2U);
  for (const std::string& content : {strf("[\n{},\n{}\n]\n", a, b), strf("[{}, {}]\n", a, b),
                                     strf("{}\r{}\r", a, b), strf("\ufeff{}\n\ufeff{}\n", a, b)}) {
    EXPECT_EQ(read_lines(content).texts(), expected) << content;
  }
}

TEST(RowsReader, TheKeyThatHoldsTheRowsIsNamed) {
  const ReadRows wrapped = read_lines(R"({"about": {"authors": [{"name": "x"}]},
"data": [
{"text": "a"}
]})");
  ASSERT_TRUE(wrapped.error);
  EXPECT_NE(wrapped.error->hint.find(R"(jq -c '.["data"][]')"), std::string::npos);
  const ReadRows chat = read_lines("{\n\"messages\": [{}]\n}\n{\n\"messages\": [{}]\n}\n");
  ASSERT_TRUE(chat.error);
  EXPECT_NE(chat.error->hint.find("jq -c . "), std::string::npos);
}

TEST(RowsReader, RowsAboveTheLimitAreDroppedAndPassBy) {
  const std::string rows = text_row("a") + "\n" + text_row(std::string(2'000'000, 'x')) + "\n" +
                           text_row("b") + "\n" + text_row(std::string(1000, 'y'));
  RowsRecipe recipe;
  recipe.row_bytes_max = 100;
  const ReadRows read = read_lines(rows, recipe);
  EXPECT_EQ(read.rows.size(), 2U) << read.what();
  EXPECT_EQ(read.dropped(Rule::kTooBig), 2U);
  EXPECT_EQ(read.rows.back().place.number, 3U);
  recipe.row_bytes_max = text_row("a").size();
  EXPECT_EQ(read_lines(text_row("a") + "\n" + text_row("ab") + "\n", recipe).rows.size(), 1U);
}

TEST(RowsReader, AListInAJsonFileHasRowsByIndex) {
  const TestFolder folder;
  const auto read = [&](std::string_view content) {
    return read_all(recipe_of({folder.write("rows.json", content)}));
  };
  const ReadRows list = read(" [ " + text_row("a, ] \\\" [") + " ,\n" + text_row("b") + "\n] \n");
  ASSERT_EQ(list.rows.size(), 2U) << list.what();
  EXPECT_TRUE(list.rows[1].place.text.ends_with("rows.json:1"));
  EXPECT_EQ(read(text_row("a") + "\n" + text_row("b") + "\n").rows.size(), 2U);
  EXPECT_NE(read("[]").what().find("no rows"), std::string::npos);
  for (const char* broken : {"[", "[{\"text\":\"a\"}", "[{\"text\":\"a\"},]", "[,]",
                             "[{\"text\":\"a\"}] x", "[{\"text\":\"a]"}) {
    EXPECT_TRUE(read(broken).error) << broken;
  }
  for (const char* element : {R"({"text":"a"} {"text":"b"})", "1", R"({"text":NaN})"}) {
    const ReadRows rest = read(strf("[{},{}]", element, text_row("c")));
    EXPECT_EQ(rest.dropped(Rule::kJson), 1U) << element;
    EXPECT_EQ(rest.rows.size(), 1U) << element;
  }
  EXPECT_NE(read(R"({"text":["a","b"]})").what().find("columns, not rows"), std::string::npos);
  EXPECT_NE(read(R"({"text":{"0":"a","1":"b"}})").what().find("columns, not rows"),
            std::string::npos);
  const ReadRows spread = read("{\n  \"text\": \"a\"\n}\n");
  EXPECT_NE(spread.error->hint.find("jq -c"), std::string::npos);
}

TEST(RowsReader, AListIsCutAtAnyBlock) {
  // Elements that are larger than a block of the reader, and many that are smaller.
  std::string rows = "[";
  for (int i = 0; i < 3000; ++i) {
    rows += (i == 0 ? "" : ",") + text_row(std::string(i % 1000 == 7 ? 600'000 : 1 + i % 300, 'z'));
  }
  const TestFolder folder;
  const ReadRows read = read_all(recipe_of({folder.write("rows.json", rows + "]")}));
  EXPECT_EQ(read.rows.size(), 3000U) << read.what();
  RowsRecipe recipe = recipe_of({folder / "rows.json"});
  recipe.row_bytes_max = 1000;
  const ReadRows small = read_all(recipe);
  EXPECT_EQ(small.rows.size(), 2997U) << small.what();
  EXPECT_EQ(small.dropped(Rule::kTooBig), 3U);
}

TEST(RowsReader, PackedFilesGiveTheSameRows) {
  std::string rows;
  for (int i = 0; i < 20'000; ++i) {
    rows += text_row(strf("row {} {}", i, i * 7919)) + "\n";
  }
  const TestFolder folder;
  const ReadRows plain = read_all(recipe_of({folder.write("a.jsonl", rows)}));
  // Two members, as `cat a.gz b.gz` makes them.
  const std::string_view all = rows;
  const std::size_t half = rows.find('\n', rows.size() / 2) + 1;
  folder.write("b.jsonl.gz", gzipped(all.substr(0, half)) + gzipped(all.substr(half)));
  folder.write("c.jsonl.zst", zstd_packed(all.substr(0, half)) + zstd_packed(all.substr(half)));
  for (const char* name : {"b.jsonl.gz", "c.jsonl.zst"}) {
    const ReadRows packed = read_all(recipe_of({folder / name}));
    EXPECT_EQ(packed.texts(), plain.texts()) << name << packed.what();
    EXPECT_TRUE(packed.rows.at(1).place.text.ends_with(
        strf("{}:2 (uncompressed byte {})", name, text_row("row 0 0").size() + 1)))
        << packed.rows.at(1).place.text;
  }
}

TEST(RowsReader, DamagedPackedFilesAreRefused) {
  std::string rows;
  for (int i = 0; i < 5000; ++i) {
    rows += text_row(strf("row {} {}", i, i * 7919)) + "\n";
  }
  const TestFolder folder;
  const auto read = [&](const std::string& name, const std::string& content) {
    return read_all(recipe_of({folder.write(name, content)})).what();
  };
  const std::string gz = gzipped(rows);
  const std::string zst = zstd_packed(rows);
  EXPECT_NE(read("a.jsonl.gz", gz.substr(0, gz.size() / 2)).find("is truncated"),
            std::string::npos);
  EXPECT_NE(read("a.jsonl.zst", zst.substr(0, zst.size() / 2)).find("is truncated"),
            std::string::npos);
  EXPECT_NE(read("a.jsonl.gz", "no gzip").find("is corrupt"), std::string::npos);
  EXPECT_NE(read("a.jsonl.zst", "no zstd at all").find("cannot be decompressed"),
            std::string::npos);
  EXPECT_NE(read("a.jsonl.gz", "").find("is truncated"), std::string::npos);
}

TEST(RowsReader, EndlessCompressedInputIsRefusedBeforeItsRowsAreUsed) {
  const TestFolder folder;
  const std::string row = text_row(std::string(200, 'a'));
  const std::pair<std::string, std::string> shapes[] = {
      {"{\"text\":\"", "x"}, {"", "\n"},      {"[", " "}, {"[", "["},
      {"[", row + ","},      {"", row + "\n"}};
  for (const auto& [start, unit] : shapes) {
    const std::string frame = zstd_packed(repeated(repeated(unit, 1024), 1024 / unit.size()));
    const std::string path = folder.write("a.json.zst", zstd_packed(start) + repeated(frame, 4000));
    const ReadRows read = read_all(recipe_of({path}));
    EXPECT_NE(read.what().find("a.json.zst: the compressed file expands to more than"),
              std::string::npos)
        << unit << read.what();
    EXPECT_LT(read.rows.size(), 10'000U);
  }
}

TEST(RowsReader, ACompressedStretchWithoutARowIsRefusedAtAnyRatio) {
  std::string noise;
  for (std::uint64_t i = 0; i < 50'000; ++i) {
    noise += std::to_string(i * i * 7919);
  }
  const TestFolder folder;
  const auto lines = [&](const std::string& content) -> Result<std::size_t> {
    const std::string path = folder.write("a.jsonl.gz", gzipped(content));
    YETO_ASSIGN(const std::unique_ptr<Records> records,
                open_records(file_named(path, path).value(), {1000, 400'000}));
    Record record;
    for (std::size_t count = 0;; ++count) {
      YETO_ASSIGN(const bool more, records->next(record));
      if (!more) {
        return count;
      }
    }
  };
  EXPECT_TRUE(lines(noise).error().what.ends_with("without a row that can be used"));
  for (std::size_t at = 500; at < noise.size(); at += 500) {
    noise[at] = '\n';
  }
  EXPECT_EQ(lines(noise).value_or(0), (noise.size() + 498) / 500);
}

TEST(RowsReader, ARepetitiveFileWithinTheAllowanceIsRead) {
  const TestFolder folder;
  const std::string rows = repeated(text_row(std::string(100'000, 'x')) + "\n", 30);
  EXPECT_EQ(read_all(recipe_of({folder.write("a.jsonl.zst", zstd_packed(rows))})).rows.size(), 30U);
}

TEST(RowsReader, AHugeZstdWindowIsRefused) {
  using namespace std::string_view_literals;
  const TestFolder folder;
  // A frame header that asks for a window of 2 GiB, and one block of one byte.
  const std::string path = folder.write("a.jsonl.zst", "\x28\xb5\x2f\xfd\0\xa8\x09\0\0x"sv);
  EXPECT_NE(read_all(recipe_of({path})).what().find("zstd window"), std::string::npos);
}

// ---- columnar files
// ------------------------------------------------------------------------------

// The real far side is tested in Python; this one says what the test wants.
class Columns : public testing::Test {
 protected:
  ReadRows read(std::string_view script) {
    const std::string program = folder_.write("python", strf("#!/bin/sh\n{}\n", script));
    std::filesystem::permissions(program, std::filesystem::perms::owner_all);
    ::setenv("YETO_PYTHON", program.c_str(), 1);
    folder_.write("d/a.parquet", "four");
    folder_.write("d/b.parquet", "two");
    ReadRows out = read_all(recipe_of({(folder_ / "d") + "#format=text"}));
    ::unsetenv("YETO_PYTHON");
    return out;
  }
  TestFolder folder_;
};

TEST_F(Columns, RowsComeFromTheReaderFileByFile) {
  const ReadRows read_rows = read(R"(echo '{"text":"a"}'; echo @2; echo '{"text":"b"}'; echo .
echo '{"text":"c"}'; echo .)");
  ASSERT_EQ(read_rows.rows.size(), 3U) << read_rows.what();
  EXPECT_TRUE(read_rows.rows[1].place.text.ends_with("a.parquet:1"));
  EXPECT_TRUE(read_rows.rows[2].place.text.ends_with("b.parquet:0"));
}

TEST_F(Columns, ItsErrorsArriveAndItsDeathIsNoticed) {
  const ReadRows told = read(
      R"(echo '{"text":"a"}'; echo '!{"code":"E_SETUP","what":"no pyarrow","where":"w","hint":"h"}'; exit 1)");
  ASSERT_TRUE(told.error);
  EXPECT_EQ(told.error->code, ErrorCode::kSetup);
  EXPECT_EQ(told.error->what, "no pyarrow");
  EXPECT_EQ(read("kill -9 $$").error.value_or(Error{}).where, "killed by signal 9");
  EXPECT_NE(read("exit 0").what().find("ended too early"), std::string::npos);
  EXPECT_EQ(read("exit 3").error.value_or(Error{}).where, "exit 3");
}

}  // namespace
}  // namespace yeto::data
