// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/place.h"

#include <gtest/gtest.h>

namespace yeto {
namespace {

struct SomeMachine {
  bool rented;
  bool is_rented() const { return rented; }
};

TEST(Place, HasOneKindAndOneCloud) {
  using enum Place::Kind;
  for (const auto& [text, kind, cloud] : {std::tuple("", kNone, ""),
                                          {"runs/a", kPath, ""},
                                          {"./hf", kPath, ""},
                                          {"C:/x", kPath, ""},
                                          {"://x", kPath, ""},
                                          {"/data/s3://x", kPath, ""},
                                          {"file:///x", kMount, ""},
                                          {"s3://b/x", kBucket, "aws"},
                                          {"GS://b", kBucket, "gcp"},
                                          {"az://c/x", kBucket, "azure"},
                                          {"r2://b/x", kBucket, "r2"},
                                          {"modal://v", kVolume, "modal"},
                                          {"hf://a/b@c", kHub, "hf"},
                                          {"hub:a/b", kHub, "hf"},
                                          {"https://h/a", kWeb, "https"}}) {
    const Place place(text);
    EXPECT_EQ(place.kind(), kind) << text;
    EXPECT_EQ(place.cloud(), cloud) << text;
    EXPECT_EQ(place.is_remote(), kind != kNone && kind != kPath) << text;
    EXPECT_EQ(place.outlives(SomeMachine{true}), place.is_remote()) << text;
    EXPECT_TRUE(place.outlives(SomeMachine{false})) << text;
  }
}

TEST(Place, BothSpellingsOfAFolderAreOneOutput) {
  for (const char* text : {"file:///a/b c", "FILE://localhost/a/b%20c"}) {
    EXPECT_EQ(Place::parse_output(text).value(), Place("/a/b c"));
  }
  EXPECT_EQ(Place::parse_output("S3://team/A").value().text(), "s3://team/A");
  EXPECT_EQ(Place::parse("file:///a").value().text(), "file:///a");
  for (const char* text : {"s3:/a", "s3:a", "file://a", "ftp://a", "modal://a", "git+ssh://a"}) {
    EXPECT_FALSE(Place::parse_output(text)) << text;
  }
}

TEST(Place, PartsStayInsideTheBucket) {
  const Place place("s3://b/runs/a//");
  EXPECT_EQ((place / "x").text(), "s3://b/runs/a/x");
  EXPECT_EQ(place.parent().text(), "s3://b/runs");
  EXPECT_EQ(place.root().text(), "s3://b");
  EXPECT_FALSE(place.root().parent());
  EXPECT_FALSE(Place() / "x");
  EXPECT_EQ((Place("/") / "x").url(), "file:///x");
  EXPECT_EQ(Place("hub:a/b").url(), "hf://a/b");
}

}  // namespace
}  // namespace yeto
