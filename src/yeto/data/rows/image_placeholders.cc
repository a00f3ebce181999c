// SPDX-License-Identifier: Apache-2.0
// Finds the placeholders that another trainer fills in, and that would be trained here as text.
#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/data/rows/image_files.h"
#include "yeto/data/rows/normaliser.h"

namespace yeto::data {
namespace {

// ms-swift fills these in from the column `objects`, in another notation for each model.
constexpr Names kGroundingPlaceholders = "<bbox> <ref-object>";
// Of LLaMA-Factory and ms-swift, Phi, MiniCPM-V, MiniGPT-4 and DeepSeek-VL.
constexpr Names kMediaPlaceholders =
    "<image> <video> <audio> <|image_1|> <image_00> <ImageHere> <image_placeholder>";

// The first of these tags that the text has, or empty. With its closing tag, it is markup.
std::string_view placeholder_in(std::string_view text, Names tags) {
  while (!tags.empty()) {
    const std::string_view tag = next_name(tags);
    if (text.find(tag) != text.npos && text.find(strf("</{}", tag.substr(1))) == text.npos) {
      return tag;
    }
  }
  return {};
}

}  // namespace

void Normaliser::note_once(Rule rule, std::string text) {
  if (std::ranges::count(out_.row.notes, rule, &RowNote::rule) == 0) {
    out_.row.notes.push_back({rule, std::move(text)});
  }
}

// For the messages of a row with images, after these are in their places.
bool Normaliser::check_message_placeholders(std::span<const Message> messages) {
  for (const Message& message : messages) {
    const bool is_answer = message.role == Role::kAssistant;
    std::string_view tag = placeholder_in(message.content, kMediaPlaceholders);
    if (tag.empty() && is_answer) {
      tag = placeholder_in(message.content, kGroundingPlaceholders);
    }
    if (tag.empty()) {
      continue;
    }
    if (is_answer) {
      return refuse(Rule::kImage, strf("an answer has the placeholder {}, which is not filled in; "
                                       "replace it with the text that the model should write",
                                       tag));
    }
    note_once(Rule::kImage,
              strf("the placeholder {} is kept as text; mark an image's place with <image>", tag));
  }
  return true;
}

// For a finished row of any format. `written` is the row as its file has it.
bool Normaliser::check_row_placeholders(JsonValue written, const NormalRow& row) {
  if (has_media(written.find("objects"))) {
    if (const auto tag = placeholder_in(row.json, kGroundingPlaceholders); !tag.empty()) {
      return refuse(Rule::kImage, strf("the placeholder {} is not filled in from `objects`; write "
                                       "names and coordinates into the messages",
                                       tag));
    }
  }
  if (find_image_tag(row.json)) {
    note_once(Rule::kImage,
              strf("an <img> tag is kept as text, because {}",
                   recipe_.images.wanted()
                       ? "such tags are read only in the prompts of a chat without other images"
                       : recipe_.images.refusal));
  }
  return row.partner.empty() || check_row_placeholders(written, row.partner.front());
}

}  // namespace yeto::data
