// SPDX-License-Identifier: Apache-2.0
#include <gtest/gtest.h>

#include <functional>
#include <string>

#include "yeto/rl/buffer/examples_testing.h"

namespace yeto::rl {
namespace {

struct Format {
  Bytes example;
  std::function<Status(ByteView)> decode;
};

template <class T>
Format format_of(Bytes example, Result<T> (*decode)(ByteView, std::string_view)) {
  return {std::move(example), [decode](ByteView bytes) -> Status {
            YETO_TRY(decode(bytes, "the-key"));
            return Unit{};
          }};
}

std::vector<Format> all_formats() {
  return {format_of(*encode_segment(examples::groups()), decode_segment),
          format_of(encode(examples::control()), decode_control),
          format_of(encode(examples::heartbeat()), decode_heartbeat),
          format_of(encode(examples::cut()), decode_cut)};
}

// The object with one text replaced by another of the same length, and a matching SHA-256.
Bytes edited(const Bytes& bytes, std::string_view from, std::string_view to) {
  std::string text(bytes.begin(), bytes.end());
  text.replace(text.find(from), from.size(), to);
  Bytes out(text.begin(), text.end());
  seal(out);
  return out;
}

TEST(BufferFormats, EachObjectRoundTrips) {
  EXPECT_TRUE(decode_segment(*encode_segment(examples::groups()), "") == examples::groups());
  EXPECT_TRUE(decode_control(encode(examples::control()), "") == examples::control());
  EXPECT_TRUE(decode_heartbeat(encode(examples::heartbeat()), "") == examples::heartbeat());
  EXPECT_TRUE(decode_cut(encode(examples::cut()), "") == examples::cut());
}

TEST(BufferFormats, AnyChangedByteOrTruncationIsRefusedByName) {
  for (const Format& format : all_formats()) {
    for (std::size_t at = 0; at < format.example.size(); ++at) {
      Bytes changed = format.example;
      changed[at] ^= 1;
      for (const ByteView bytes : {ByteView(changed), ByteView(format.example).first(at)}) {
        const Status decoded = format.decode(bytes);
        ASSERT_FALSE(decoded) << at;
        ASSERT_EQ(decoded.error().code, ErrorCode::kDamaged);
        ASSERT_EQ(decoded.error().where, "the-key");
      }
    }
  }
}

TEST(BufferFormats, ANewerSchemaIsRefused) {
  for (const Format& format : all_formats()) {
    const Status decoded = format.decode(edited(format.example, "/1\"", "/2\""));
    ASSERT_FALSE(decoded);
    EXPECT_NE(decoded.error().what.find("/2, but this version of Yeto reads"), std::string::npos);
  }
}

TEST(BufferFormats, TheSamplesOfASegmentMustUseExactlyItsTokens) {
  const Bytes segment = *encode_segment(examples::groups());
  EXPECT_FALSE(decode_segment(edited(segment, R"(tokens\":4)", R"(tokens\":5)"), ""));
  EXPECT_FALSE(decode_segment(edited(segment, R"(tokens\":4)", R"(tokens\":3)"), ""));
  EXPECT_FALSE(decode_segment(edited(segment, "I32", "F32"), ""));
}

TEST(BufferFormats, AnInconsistentCutIsRefused) {
  const Bytes cut = encode(examples::cut());
  EXPECT_FALSE(decode_cut(edited(cut, R"("trained":1)", R"("trained":2)"), ""));
  EXPECT_FALSE(decode_cut(edited(cut, "[4,6]", "[4,8]"), ""));
  EXPECT_FALSE(decode_cut(edited(cut, "[4,6]", "[4,5]"), ""));
  EXPECT_FALSE(decode_cut(edited(cut, R"("seats":2)", R"("seats":0)"), ""));
  EXPECT_FALSE(decode_cut(edited(cut, ".2.safetensors", ".3.safetensors"), ""));
  EXPECT_FALSE(decode_cut(edited(cut, "kept", "../x"), ""));
}

TEST(BufferFormats, VersionsMustCoverExactlyTheGeneratedTokens) {
  Group group = examples::groups()[0];
  EXPECT_EQ(find_defect(group), "");
  const std::vector<std::vector<VersionSpan>> wrong = {
      {{1, 2, 0}}, {{1, 4, 0}}, {{1, 2, 0}, {3, 5, 0}}, {{1, 2, 0}, {1, 2, 1}, {3, 4, 0}}};
  for (const std::vector<VersionSpan>& versions : wrong) {
    group.episodes[0].samples[1].versions = versions;
    EXPECT_NE(find_defect(group), "");
  }
}

TEST(BufferKeys, KeysNameTheirWriterAndOthersAreIgnored) {
  const WorkerId worker = examples::worker();
  EXPECT_EQ(heartbeat_key(worker), "worker.rollout-1.000000003-0000000000000abc.json");
  EXPECT_EQ(parse_heartbeat_key(heartbeat_key(worker))->text(), worker.text());
  EXPECT_TRUE(parse_control_key(control_key({7, UINT64_MAX})) == Incarnation(7, UINT64_MAX));
  EXPECT_EQ(groups_in_segment(segment_key(worker, 1, 12)), 12U);
  EXPECT_FALSE(groups_in_segment(segment_key(worker, 1, kSegmentGroupsMax + 1)));
  for (const char* key : {"", "json", "control.json", "control.7.json", "worker..x.json", "...."}) {
    EXPECT_FALSE(parse_control_key(key) || parse_heartbeat_key(key) || groups_in_segment(key));
  }
}

}  // namespace
}  // namespace yeto::rl
