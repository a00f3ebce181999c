// SPDX-License-Identifier: Apache-2.0
// Rows that are already tokenized: their ids, labels, weights and masks.
#include <algorithm>
#include <charconv>
#include <cstdlib>
#include <span>

#include "yeto/base/format.h"
#include "yeto/data/rows/normaliser.h"

namespace yeto::data {
namespace {

// A token is trained only if each of these masks that the row has says so.
constexpr Names kLossMasks =
    "completion_mask assistant_masks assistant_mask assistant_tokens_mask loss_mask loss_masks";

template <class T>
bool whole_number(JsonValue value, T& out) {
  const std::string_view text = value.text();
  const char* const end = text.data() + text.size();
  const auto [stop, problem] = std::from_chars(text.data(), end, out);
  return value.is(JsonKind::kNumber) && stop == end && problem == std::errc();
}

// A number beyond the range of float becomes infinity or zero.
bool read_weight(JsonValue value, float& out) {
#ifdef __cpp_lib_to_chars  // Apple's library has from_chars for floats only since macOS 26.
  if (whole_number(value, out)) {
    return true;
  }
#endif
  out = std::strtof(std::string(value.text()).c_str(), nullptr);
  return value.is(JsonKind::kNumber);
}

std::string ids_text(const std::vector<std::uint32_t>& ids, std::size_t count) {
  std::string out = R"({"ids":[)";
  for (std::size_t i = 0; i < count; ++i) {
    char digits[16];
    const char* const end = std::to_chars(digits, digits + sizeof digits, ids[i]).ptr;
    out += i == 0 ? "" : ",";
    out += std::string_view(digits, static_cast<std::size_t>(end - digits));
  }
  return out + R"(],"kind":"tokens")";
}

// Tokens before the last stretch that is trained; all of them where nothing stands before it.
std::size_t prompt_tokens(std::span<const float> weights, std::size_t tokens) {
  std::size_t count = weights.size();
  for (const bool trained : {false, true}) {
    while (count > 0 && (weights[count - 1] > 0) == trained) {
      --count;
    }
  }
  return count > 0 ? count : tokens;
}

}  // namespace

bool Normaliser::tokens(Fields& row) {
  const JsonValue list = cell(row.take(field::kInputIds).value);
  if (!list.is(JsonKind::kArray) || list.size() == 0) {
    return refuse(Rule::kSchema, "`input_ids` must be a list of token ids");
  }
  std::vector<std::uint32_t>& ids = out_.row.ids;
  ids.reserve(list.size());
  for (JsonValue item = list.first(); item; item = item.next()) {
    std::uint32_t id = 0;
    if (!whole_number(item, id)) {
      return refuse(Rule::kSchema, strf("`input_ids`[{}] is not a token id", ids.size()));
    }
    if (recipe_.vocabulary > 0 && id >= recipe_.vocabulary) {
      return refuse(Rule::kSchema,
                    strf("token id {} is outside the model's vocabulary of {} tokens", id,
                         recipe_.vocabulary));
    }
    ids.push_back(id);
  }
  if (!known_tokenizer(row) || !token_weights(row) || !token_masks(row)) {
    return false;
  }
  std::vector<float>& weights = out_.row.weights;
  if (std::ranges::all_of(weights, [](float weight) { return weight == 1; })) {
    weights.clear();
  }
  out_.row.kind = RowKind::kTokens;
  out_.row.json = ids_text(ids, ids.size());
  for (std::size_t i = 0; i < weights.size(); ++i) {
    out_.row.json += strf("{}{}", i == 0 ? R"(,"weights":[)" : ",", weights[i]);
  }
  out_.row.json += weights.empty() ? "}" : "]}";
  if (recipe_.dedup == DedupBy::kPrompt) {
    out_.row.prompt_digest =
        sha256(as_bytes_view(ids_text(ids, prompt_tokens(weights, ids.size()))));
  }
  return true;
}

bool Normaliser::known_tokenizer(Fields& row) {
  const JsonValue made_with = row.take("tokenizer_sha256").value;
  if (made_with.absent() || recipe_.tokenizer_sha256.empty() ||
      made_with.text() == recipe_.tokenizer_sha256) {
    return true;
  }
  return refuse(Rule::kSchema,
                strf("the ids come from a different tokenizer ({}) than the model's ({})",
                     made_with.text(), recipe_.tokenizer_sha256));
}

// A field with one value per token. `list` is missing if the row does not have the field.
bool Normaliser::token_list(const Field& found, JsonValue& list) {
  list = cell(found.value);
  const std::size_t size = out_.row.ids.size();
  return list.absent() || (list.is(JsonKind::kArray) && list.size() == size) ||
         refuse(Rule::kSchema,
                strf("`{}` must be a list as long as `input_ids` ({})", found.name, size));
}

bool Normaliser::token_weights(Fields& row) {
  JsonValue labels;
  JsonValue given;
  if (!token_list(row.take("labels"), labels) || !token_list(row.take("loss_weights"), given)) {
    return false;
  }
  if (!labels.absent() && !given.absent()) {
    return refuse(Rule::kSchema, "a row cannot have both `labels` and `loss_weights`");
  }
  const JsonValue list = labels.absent() ? given : labels;
  const std::vector<std::uint32_t>& ids = out_.row.ids;
  std::vector<float>& weights = out_.row.weights;
  weights.reserve(ids.size());
  for (JsonValue item = list.first(); item; item = item.next()) {
    const std::size_t at = weights.size();
    float weight = 0;
    std::int64_t label = 0;
    if (labels.absent()) {
      if (!read_weight(item, weight) || !(weight >= 0 && weight <= 1)) {
        return refuse(Rule::kSchema, strf("`loss_weights`[{}] is not a number from 0 to 1", at));
      }
    } else if (!whole_number(item, label) || (label != -100 && label != ids[at])) {
      return refuse(Rule::kSchema,
                    strf("`labels`[{}] is neither -100 nor the token id at that position", at));
    } else {
      weight = label == -100 ? 0.0F : 1.0F;
    }
    weights.push_back(weight == 0 ? 0.0F : weight);  // no −0
  }
  weights.resize(ids.size(), 1.0F);
  return true;
}

// `mask` is all true if the row does not have the field.
bool Normaliser::token_mask(const Field& found, std::vector<bool>& mask) {
  JsonValue list;
  if (!token_list(found, list)) {
    return false;
  }
  mask.clear();
  for (JsonValue item = list.first(); item; item = item.next()) {
    const std::optional<bool> on = boolean_of(item);
    if (!on) {
      return refuse(Rule::kSchema, strf("`{}`[{}] is neither 0 nor 1", found.name, mask.size()));
    }
    mask.push_back(*on);
  }
  mask.resize(out_.row.ids.size(), true);
  return true;
}

// Applies the loss masks, and removes the padding that `attention_mask` marks.
bool Normaliser::token_masks(Fields& row) {
  std::vector<std::uint32_t>& ids = out_.row.ids;
  std::vector<float>& weights = out_.row.weights;
  std::vector<bool> mask;
  for (Field found = row.take(kLossMasks); found.value; found = row.take(kLossMasks)) {
    if (!token_mask(found, mask)) {
      return false;
    }
    for (std::size_t i = 0; i < ids.size(); ++i) {
      weights[i] = mask[i] ? weights[i] : 0.0F;
    }
  }
  if (!token_mask(row.take("attention_mask"), mask)) {
    return false;
  }
  std::size_t kept = 0;
  for (std::size_t i = 0; i < ids.size(); ++i) {
    ids[kept] = ids[i];
    weights[kept] = weights[i];
    kept += mask[i] ? 1 : 0;
  }
  ids.resize(kept);
  weights.resize(kept);
  return kept > 0 || refuse(Rule::kNoTarget, "`attention_mask` marks every token as padding");
}

}  // namespace yeto::data
