// SPDX-License-Identifier: Apache-2.0
// NormalRow: one training example, whatever format it came in, as JSON text. It is one of
//   {"kind":"chat","messages":[{"content":"…","role":"user"},…],"template_args":{…},"tools":[…]}
//   {"completion":"…","kind":"completion","prompt":"…"}
//   {"kind":"text","text":"…"}
//   {"ids":[…],"kind":"tokens","weights":[…]}
// without spaces, in UTF-8, with the shortest escapes and the digits that numbers were written with
// (1.0 stays 1.0, no integer is too long). Names are sorted by their bytes, but within tool
// arguments and tool descriptions they keep the order they were written in: templates print them in
// that order. The digest is of the canonical text, in which all names are sorted.
// docs/data/formats.md has the whole form.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "yeto/base/digest.h"
#include "yeto/data/rows/rule_report.h"

namespace yeto::data {

enum class RowKind { kChat, kCompletion, kText, kTokens };
enum class Label : std::uint8_t { kNone, kChosen, kRejected };  // Of preference data.

struct RowNote {
  Rule rule = Rule::kSchema;
  std::string text;
};

struct NormalRow {
  RowKind kind = RowKind::kChat;
  std::string json;
  Sha256 digest{};         // of the canonical text
  Sha256 prompt_digest{};  // of everything but the last answer; only with DedupBy::kPrompt
  RowPlace place;          // source and file are indexes into what find_sources gave
  // What is odd about the order of turns; mostly empty. The report does not have it yet: who knows
  // whether the template renders the row adds a note or a drop by Rule::kOrder.
  std::string odd_order;
  std::string tail;  // what was cut off behind the last answer; mostly empty. The report has it
  std::vector<RowNote> notes;     // What other rules noted. The report has them.
  std::uint64_t image_bytes = 0;  // Of the images that `json` names but does not hold.
  // kTokens only: the row needs no tokenizer. Empty weights: all 1.
  std::vector<std::uint32_t> ids;
  std::vector<float> weights;
  Label label = Label::kNone;
  // The chosen side of a pair holds the rejected one. Its digest, place and notes are the pair's.
  std::vector<NormalRow> partner;
  Sha256 session_digest{};  // Set if the row is of a converted agent session, or of its subagent.
  std::string teacher;      // Of such a row: "CLIENT/MODEL", if its log names the model.

  // Rows that have the same one are on the same side of a validation split.
  const Sha256& split_digest() const {
    return session_digest == Sha256{} ? digest : session_digest;
  }
};

}  // namespace yeto::data
