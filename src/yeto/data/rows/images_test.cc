// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/words.h"
#include "yeto/data/rows/image_files.h"
#include "yeto/data/rows/rows_testing.h"

namespace yeto::data {
namespace {

struct ImageFolder {
  TestFolder folder;
  RowsRecipe recipe;

  ImageFolder() {
    folder.write("data/a.png", "A");
    folder.write("data/notes.txt", "N");
    folder.write("data-other/b.png", "B");
    recipe.images.refusal.clear();
  }
  ReadRows read(const std::string& lines, const std::string& file = "data/rows.jsonl") {
    recipe.sources = recipe_of({folder.write(file, lines) + "#format=openai"}).sources;
    return read_all(recipe);
  }
  ImageFiles files() const {
    return find_image_files(recipe, find_sources(recipe).value()).value();
  }
};

std::string image_row(std::string_view content, std::string_view images) {
  return strf(
      R"({{"messages":[{{"role":"user","content":{}}},{{"role":"assistant","content":"a"}}],"images":{}}})",
      content, images);
}
std::string row_naming(std::string_view name) { return image_row("\"q\"", strf("\"{}\"", name)); }

TEST(Images, ARowReachesOnlyImageFilesInItsFolderOrInAnImageFolder) {
  ImageFolder at;
  const std::string outside = at.folder / "data-other/b.png";
  std::filesystem::create_symlink(outside, at.folder / "data/link.png");
  for (const std::string& name :
       std::vector<std::string>{"../data-other/b.png", outside, "file://" + outside, "link.png"}) {
    at.recipe.images.folders.clear();
    EXPECT_NE(at.read(row_naming(name)).report.text().find("outside"), std::string::npos) << name;
    EXPECT_TRUE(at.files().files.empty()) << name;
    at.recipe.images.folders = {at.folder / "data-other"};
    EXPECT_EQ(at.read(row_naming(name)).rows.size(), 1U) << name;
    EXPECT_EQ(at.files().files.size(), 1U) << name;
  }
  EXPECT_EQ(at.read(row_naming("notes.txt")).dropped(Rule::kImage), 1U);
  EXPECT_TRUE(at.files().files.empty());
}

TEST(Images, ANodeFindsAnAbsolutePathAmongItsInputs) {
  ImageFolder at;
  const std::string row = row_naming(at.folder / "data/a.png");
  const Sha256 of_row = at.read(row).rows.at(0).digest;
  const Sha256 of_files = at.files().digest;
  const std::string copy = at.folder.write("inputs" + at.folder / "data/a.png", "A");
  EXPECT_EQ(at.read(row, "inputs" + at.folder / "data/rows.jsonl").rows.at(0).digest, of_row);
  EXPECT_EQ(at.files().digest, of_files);
  EXPECT_TRUE(at.files().files.contains(copy));
}

TEST(Images, AFileNameIsTheImageOfARowThatHasNoOther) {
  ImageFolder at;
  const auto read = [&](std::string_view columns) {
    return at.read(strf(R"({{"messages":[{{"user":"q","assistant":"a"}}],{}}})", columns));
  };
  const Sha256 wanted = at.read(row_naming("a.png")).rows.at(0).digest;
  for (const char* columns : {R"("file_name":"a.png")", R"("file_names":["a.png"])",
                              R"("image":"a.png","file_name":"gone.png")"}) {
    EXPECT_EQ(read(columns).rows.at(0).digest, wanted) << columns;
    EXPECT_EQ(at.files().files.size(), 1U) << columns;
  }
  EXPECT_EQ(read(R"("file_name":"notes.txt")").rows.size(), 1U);
  EXPECT_FALSE(at.files().mentioned);
}

TEST(Images, AnyRowIsDroppedOrBecomesJsonWhoseFilesAreDelivered) {
  const std::vector<std::string> values = split(
      R"("a.png" "<image>" "<image>\\u0000\u0001" "" null 1 {} [] "[\"a.png\"]" "data:" "://" )"
      R"({"path":"a.png"} {"type":"image"} {"type":"image","index":"\""} {"bytes":[1]} )"
      R"({"type":"image_url","image_url":{"url":"a.png"}} {"type":"text","text":"<image>"})",
      ' ');
  std::vector<std::string> all = values;
  for (const std::string& value : values) {
    all.push_back(strf("[{0},{0}]", value));
  }
  ImageFolder at;
  int with_files = 0;
  for (const std::string& content : all) {
    for (const std::string& images : all) {
      const ReadRows read = at.read(image_row(content, images));
      ASSERT_EQ(read.rows.size() + read.report.dropped(), 1U) << content << images;
      for (const NormalRow& row : read.rows) {
        EXPECT_FALSE(JsonTree().parse(repaired(row.json))) << row.json;
        const bool has_file = row.json.find(R"("path":)") != std::string::npos;
        with_files += has_file ? 1 : 0;
        EXPECT_TRUE(!has_file || at.files().files.size() == 1) << content << images;
      }
    }
  }
  EXPECT_GT(with_files, 20);
}

}  // namespace
}  // namespace yeto::data
