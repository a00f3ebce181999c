// SPDX-License-Identifier: Apache-2.0
// Goal: what is remote is downloaded once, whole, and named by its content; what changed meanwhile
// begins anew. Method: a far side of a few lines on a folder; the real one is tested beside it, in
// Python.
#include "yeto/data/rows/remote.h"

#include <gtest/gtest.h>

#include "yeto/base/files.h"
#include "yeto/bridge/bridge_testing.h"
#include "yeto/data/rows/rows_testing.h"

namespace yeto::data {
namespace {

// Answers from a folder and notes its calls. The tag of an object is its last byte. With a file
// `change`, the next part finds the object changed.
constexpr const char* kFarSide = R"(
def tag(path): return open(path, "rb").read()[-1:].decode()
def answer(method, p):
    open(os.path.join(root, "calls"), "a").write(method + "\n")
    if method == "resolve":
        if p["id"] == "org/none": return {"error": "E_NOT_FOUND", "what": "no such data set"}
        return {"commit": "c" * 40, "split": p["split"] or "train", "files": [{"name": "a.jsonl"}]}
    if method == "fetch":
        path = os.path.join(root, p["name"])
        return {"path": path, "bytes": os.path.getsize(path)}
    if method == "list_below":
        return {"objects": [{"name": n, "bytes": os.path.getsize(os.path.join(root, n)),
                             "tag": tag(os.path.join(root, n))} for n in os.listdir(root) if "." in n]}
    path = os.path.join(root, p["key"])
    if method == "head":
        return {"bytes": os.path.getsize(path), "tag": tag(path)}
    change = os.path.join(root, "change")
    if os.path.exists(change):
        os.remove(change)
        open(path, "ab").write(b"\n{\"text\":\"new\"}\t")
    if tag(path) != p["tag"]:
        return {"same": False}
    with open(path, "rb") as f, open(p["path"], "r+b") as out:
        f.seek(p["begin"]); out.seek(p["begin"]); out.write(f.read(p["end"] - p["begin"]))
    return {"same": True}
)";

class RemoteTest : public testing::Test {
 protected:
  RemoteTest() { folder_.write("far/a.jsonl", "{\"text\":\"a\"}\n"); }

  Result<Source> find(const std::string& word) {
    const std::vector<std::string> command = bridge::far_side(kFarSide, folder_ / "far");
    Remote remote(folder_ / "cache", {command, command});
    Source source;
    source.word = parse_source(word).value();
    const Status found = is_object_url(source.word.place) ? remote.find_objects(source)
                                                          : remote.find_hub(source, "");
    return found ? Result<Source>(source) : fail(found.error());
  }
  std::string calls() {
    const std::string text = read_text_file(folder_ / "far/calls").value_or("");
    std::filesystem::remove(folder_ / "far/calls");
    return text;
  }
  TestFolder folder_;
};

TEST_F(RemoteTest, AnObjectIsDownloadedOnceAndNamedByItsContent) {
  const Result<Source> first = find("s3://bucket/rows/a.jsonl");
  ASSERT_TRUE(first) << first.error().text();
  const SourceFile& file = first->files.at(0);
  EXPECT_EQ(file.name, "s3://bucket/rows/a.jsonl");
  EXPECT_EQ(file.path.filename().string(), hex(sha256(as_bytes_view("{\"text\":\"a\"}\n"))));
  EXPECT_EQ(file.tag, "\n");
  EXPECT_EQ(calls(), "head\nget_part\n");
  EXPECT_EQ(find("s3://bucket/rows/a.jsonl")->files.at(0).path, file.path);
  EXPECT_EQ(calls(), "head\n");
}

TEST_F(RemoteTest, AnObjectThatChangesMeanwhileBeginsAnew) {
  folder_.write("far/change", "");
  const Result<Source> found = find("s3://bucket/a.jsonl");
  ASSERT_TRUE(found) << found.error().text();
  EXPECT_EQ(read_text_file(found->files.at(0).path).value(),
            "{\"text\":\"a\"}\n\n{\"text\":\"new\"}\t");
  EXPECT_EQ(found->files.at(0).tag, "\t") << "that of what was read";
  EXPECT_EQ(calls(), "head\nget_part\nhead\nget_part\n");
}

TEST_F(RemoteTest, AFolderOfObjectsIsChosenAsALocalOne) {
  folder_.write("far/b.jsonl", "{}");
  const Result<Source> folder = find("s3://bucket/rows/");
  ASSERT_TRUE(folder) << folder.error().text();
  ASSERT_EQ(folder->files.size(), 2U);
  EXPECT_EQ(folder->files[1].name, "s3://bucket/rows/b.jsonl");
  EXPECT_EQ(find("s3://bucket/rows/[b-z]*.jsonl")->files.size(), 1U);
  EXPECT_EQ(find("s3://bucket/*.parquet").error().code, ErrorCode::kNotFound);
  EXPECT_EQ(find("modal-volume://rows/a.jsonl").error().code, ErrorCode::kNotInBuild);
  folder_.write("far/c.parquet", "x");
  EXPECT_EQ(find("s3://bucket").error().what,
            "the data files have different types: 2 .jsonl, 1 .parquet");
}

TEST_F(RemoteTest, AFolderOfObjectsHasSplits) {
  folder_.write("far/test.jsonl", "{}");
  const Source train = find("s3://bucket/rows/").value();
  ASSERT_EQ(train.files.size(), 1U);
  EXPECT_EQ(train.notes.at(0), "reading the split train; other splits are left out: test.jsonl");
  EXPECT_EQ(find("s3://bucket/rows/#split=test")->files.at(0).name, "s3://bucket/rows/test.jsonl");
}

TEST_F(RemoteTest, AKnownCommitOfTheHubNeedsNobody) {
  const Result<Source> found = find("org/name#split=test");
  ASSERT_TRUE(found) << found.error().text();
  EXPECT_EQ(found->revision, std::string(40, 'c'));
  EXPECT_EQ(found->split, "test");
  EXPECT_EQ(found->files.at(0).name, "org/name/a.jsonl");
  EXPECT_EQ(calls(), "resolve\nfetch\n");
  const std::string commit = "hub:org/name@" + std::string(40, 'c');
  EXPECT_EQ(find(commit + "#split=test")->files.at(0).path, found->files.at(0).path);
  EXPECT_EQ(calls(), "");
  EXPECT_TRUE(find(commit));  // another split was never asked for
  EXPECT_EQ(calls(), "resolve\nfetch\n");
  EXPECT_EQ(find("org/none").error().code, ErrorCode::kNotFound);
}

TEST_F(RemoteTest, ASilentStoreIsGivenUpAtTheFirstLook) {
  const std::vector<std::string> silent = {"/bin/sh", "-c", "while read line; do :; done"};
  Remote remote(folder_ / "cache", {silent, silent, 50 * kMillisecond});
  EXPECT_EQ(remote.fetch_object("s3://bucket/a").error().code, ErrorCode::kTimeout);
}

TEST(RemoteWords, AreToldApart) {
  for (const char* url : {"s3://b/a", "gs://b/a", "az://b/a", "r2://b/a", "oss://b/a",
                          "https://h/a.jsonl", "modal-volume://v/a"}) {
    EXPECT_TRUE(is_object_url(url)) << url;
  }
  EXPECT_FALSE(is_object_url("file://a"));
  EXPECT_TRUE(is_hub_id("org/name@refs/convert/parquet"));
  EXPECT_TRUE(is_hub_id("hub:squad"));
  for (const char* word : {"squad", "a/b/c", "/a", "a/", "a b/c", "", "hub:", "hub:a/b/c"}) {
    EXPECT_FALSE(is_hub_id(word)) << word;
  }
}

}  // namespace
}  // namespace yeto::data
