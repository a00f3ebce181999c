// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <utility>

#include "yeto/base/json_impl.h"
#include "yeto/data/rows/json_tree.h"
#include "yeto/data/traces/rationale.h"

namespace yeto::data {
namespace {

constexpr std::size_t kSeenMax = 24'000;       // bytes of the conversation's end
constexpr Nanos kCallTimeout = 600 * kSecond;  // with the repetitions of the far side
constexpr std::string_view kTask =
    "You see the end of a conversation between a user and an assistant that may call tools. Write "
    "what the assistant thinks right before its last reply: one to three short sentences, in the "
    "first person, from what can be seen. No greeting, no list, nothing about this task.";

// The conversation up to the end of `last`, as plain text.
std::string seen_text(const TraceChat& chat, std::size_t last) {
  std::string out;
  for (std::size_t i = 0; i <= last; ++i) {
    const TraceTurn& turn = chat.turns[i];
    out += (turn.user ? "\n\nUSER: " : "\n\nASSISTANT: ") + plain_text(turn.text);
    for (const TraceCall& call : turn.calls) {
      out += "\nCALL " + plain_text(call.name) + " " + plain_text(call.arguments);
      out += i == last ? "" : "\nOUTPUT " + plain_text(call.output);
    }
  }
  std::size_t from = out.size() - std::min(out.size(), kSeenMax);
  while (from < out.size() && (static_cast<std::uint8_t>(out[from]) & 0xC0U) == 0x80U) {
    ++from;
  }
  return out.substr(from);
}

}  // namespace

Rationales::Rationales(std::string url, std::string model, std::string key_variable)
    : url_(std::move(url)),
      model_(std::move(model)),
      key_variable_(std::move(key_variable)),
      bridge_({"chat", {}}) {}

Status Rationales::fill(TraceChat& chat, TraceCounts& counts) {
  const auto last = std::find_if(chat.turns.rbegin(), chat.turns.rend(), [](const TraceTurn& turn) {
    return !turn.user && turn.train && !is_blank(turn.text);
  });
  if (last == chat.turns.rend() || !last->reasoning.empty()) {
    return Unit{};
  }
  const auto index = static_cast<std::size_t>(chat.turns.rend() - last) - 1;
  const Json params{{"url", url_},
                    {"model", model_},
                    {"system", kTask},
                    {"user", seen_text(chat, index)},
                    {"key_variable", key_variable_}};
  const Result<std::string> reply = bridge_.call("complete", params.dump(), kCallTimeout);
  if (!reply) {
    const ErrorCode code = reply.error().code;
    if (answered_ && (code == ErrorCode::kUnreachable || code == ErrorCode::kTimeout)) {
      ++counts.noted["reasoning-not-given"];
      return Unit{};
    }
    return fail(reply.error());
  }
  answered_ = true;
  const Json answer = try_parse_json(*reply);
  const std::string text = answer.is_object() ? answer.value("text", std::string()) : "";
  if (text.empty()) {
    ++counts.noted["reasoning-not-given"];
    return Unit{};
  }
  last->reasoning = canonical_text(text);
  chat.synthetic_reasoning = true;
  return Unit{};
}

}  // namespace yeto::data
