// SPDX-License-Identifier: Apache-2.0
#include <gtest/gtest.h>

#include <vector>

#include "yeto/base/json_impl.h"

namespace yeto {
namespace {

template <class T>
std::optional<T> whole(const char* text) {
  return whole_number<T>(Json::parse(text));
}

TEST(WholeNumber, EveryValueOfATypeIsReadAndNoOther) {
  EXPECT_EQ(whole<int>("-2147483648"), INT32_MIN);
  EXPECT_EQ(whole<int>("2147483647"), INT32_MAX);
  EXPECT_EQ(whole<std::int64_t>("-9223372036854775808"), INT64_MIN);
  EXPECT_EQ(whole<std::uint64_t>("18446744073709551615"), UINT64_MAX);
  EXPECT_EQ(whole<int>("-3.0"), -3);
  for (const char* text : {"2147483648", "-2147483649", "3e9", "2.5", "7.6e48", "true", "\"1\""}) {
    EXPECT_FALSE(whole<int>(text)) << text;
  }
  for (const char* text : {"-1", "-1.0", "18446744073709551616"}) {
    EXPECT_FALSE(whole<std::uint64_t>(text)) << text;
  }
  for (const char* text : {"9223372036854775808", "-9223372036854775809", "9007199254740993.0"}) {
    EXPECT_FALSE(whole<std::int64_t>(text)) << text;
  }
}

TEST(WholeNumber, NoWayOfReadingCasts) {
  const Json json = Json::parse(R"({"pid": 7.6e48, "list": [1, -1], "port": 65536})");
  EXPECT_THROW(json.at("pid").get<std::int64_t>(), Json::type_error);
  EXPECT_THROW(json.value("pid", 0), Json::type_error);
  EXPECT_THROW(json.at("list").get<std::vector<unsigned>>(), Json::type_error);
  std::uint16_t port = 0;
  EXPECT_THROW(json.at("port").get_to(port), Json::type_error);
  EXPECT_THROW(port = json.at("port"), Json::type_error);
  EXPECT_THROW(Json(-1).get<unsigned>(), Json::type_error);
  EXPECT_EQ(json.value("port", 0), 65536);
}

TEST(WholeNumber, IsWrittenAsItIs) {
  EXPECT_EQ((Json{INT64_MIN, UINT64_MAX, std::uint8_t{7}, true}).dump(),
            "[-9223372036854775808,18446744073709551615,7,true]");
}

TEST(WholeJson, DeepNestingIsAParseError) {
  const std::string deep = std::string(100000, '[') + std::string(100000, ']');
  EXPECT_THROW(parse_json(deep), Json::parse_error);
  EXPECT_TRUE(try_parse_json(deep).is_discarded());
  EXPECT_EQ(parse_json("[[1]]").dump(), "[[1]]");
}

TEST(JsonObject, KeepsTheOrderOfItsKeys) {
  Json json = parse_json(R"({"b":1,"c":2,"a":3,"b":4})");
  json.erase("c");
  json["c"] = 5;
  EXPECT_EQ(compact_json(json), R"({"b":4,"a":3,"c":5})");
}

TEST(JsonObject, EqualityAndTheCanonicalTextIgnoreThatOrder) {
  const Json json = parse_json(R"({"é":0,"b":[{"y":1,"x":2}],"a":null})");
  const std::string sorted = R"({"a":null,"b":[{"x":2,"y":1}],"é":0})";
  EXPECT_EQ(canonical_json(json), sorted);
  EXPECT_EQ(json, parse_json(sorted));
  EXPECT_NE(parse_json(R"({"a":null})"), json);
  EXPECT_NE(parse_json(R"({"a":1})"), parse_json(R"({"a":2})"));
}

TEST(JsonObject, MembersStayInPlaceWhileItGrows) {
  Json json;
  const Json* const first = &json["first"];
  for (int index = 0; index < 20'000; ++index) {
    json[std::to_string(index)] = index;
  }
  EXPECT_EQ(first, &json["first"]);
  const Json copy = json;
  json.clear();
  EXPECT_EQ(copy.at("19999"), 19'999);
}

}  // namespace
}  // namespace yeto
