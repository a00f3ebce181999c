// SPDX-License-Identifier: Apache-2.0
// What goes between the builder and a text worker (`python -m yeto.text worker`): frames of u32
// bytes and a payload, little-endian. Pure functions; a reply is judged, never believed.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "yeto/base/bytes.h"
#include "yeto/base/result.h"
#include "yeto/data/tokens/cache_format.h"

namespace yeto::data {

// A rule that a row met, and what there is to say about it.
struct RuleNote {
  std::string rule;
  std::string text;
};

enum class SpanRole : std::uint8_t { kText, kAnswer, kReasoning, kCall };

// Tokens [begin, end) of a sample that carry `weight`.
struct WorkerSpan {
  std::uint32_t begin = 0;
  std::uint32_t end = 0;
  float weight = 1;
  SpanRole role = SpanRole::kText;
  std::uint32_t message = 0;  // its number in the row
};

struct WorkerSample {
  std::vector<std::uint32_t> ids;
  std::vector<WorkerSpan> spans;   // ordered, disjoint, not empty, inside `ids`
  std::vector<RowImage> images{};  // the same
};

// Of a conversation that was split into parts; all 0 for another row.
struct RowSplit {
  std::uint32_t whole_tokens = 0;
  std::uint32_t shortened_outputs = 0;
  std::uint32_t shortened_others = 0;  // Messages that are not tool outputs.
};

// A row as a worker gives it back.
struct EncodedRow {
  std::vector<RuleNote> notes;
  std::optional<RuleNote> dropped;
  std::vector<WorkerSample> samples;  // several for a pair, for parts, or with --reasoning expand
  bool killed_worker = false;         // the worker died of this row, again and alone
  RowSplit split{};
  std::uint32_t dropped_targets = 0;  // Those that no sample has. An estimate for a dropped row.
};

// Payload of a request for rows, each canonical JSON.
std::string request_payload(std::span<const std::string> rows);
// The answer to a request for `rows` rows. kProtocol if it is none.
Result<std::vector<EncodedRow>> parse_rows_reply(ByteView payload, std::size_t rows);

// Payload that asks for the text of `ids`, cut before each of `cuts` (ascending, inside).
std::string decode_payload(std::span<const std::uint32_t> ids, std::span<const std::uint32_t> cuts);
// One text for each piece. kProtocol if it is no such answer.
Result<std::vector<std::string>> parse_decode_reply(ByteView payload, std::size_t pieces);

// The payload with its length before it.
std::string frame_of(std::string_view payload);

}  // namespace yeto::data
