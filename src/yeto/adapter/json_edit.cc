// SPDX-License-Identifier: Apache-2.0
#include "yeto/adapter/json_edit.h"

#include <algorithm>
#include <map>
#include <optional>
#include <vector>

#include "yeto/base/json_impl.h"

namespace yeto::adapter {
namespace {

constexpr std::string_view kJsonBlanks = " \t\r\n";

// Offsets into the text of an object.
struct MemberSpan {
  std::string key;
  std::size_t begin = 0;  // Behind the brace or comma that precedes the member.
  std::size_t key_begin = 0;
  std::size_t value_begin = 0;
  std::size_t end = 0;

  std::string_view value(std::string_view object) const {
    return object.substr(value_begin, end - value_begin);
  }
};

// The first colon, comma or closing bracket from `at` on that is outside of strings and brackets.
std::size_t next_separator(std::string_view text, std::size_t at) {
  std::size_t depth = 0;
  bool in_string = false;
  for (; at < text.size(); ++at) {
    const char letter = text[at];
    const bool closes = letter == '}' || letter == ']';
    if (letter == '"') {
      in_string = !in_string;
    } else if (in_string) {
      at += letter == '\\' ? 1 : 0;
    } else if (letter == '{' || letter == '[') {
      ++depth;
    } else if (depth == 0 && (closes || letter == ',' || letter == ':')) {
      return at;
    } else if (closes) {
      --depth;
    }
  }
  return text.size();
}

// Up to the member `last`, or up to where the text is no longer an object.
std::vector<MemberSpan> member_spans(std::string_view text,
                                     std::optional<std::string_view> last = {}) {
  std::vector<MemberSpan> spans;
  std::size_t at = text.find('{');
  while (at < text.size() && text[at] != '}') {
    const std::size_t begin = at + 1;
    const std::size_t colon = next_separator(text, begin);
    const Json key = try_parse_json(text.substr(begin, colon - begin));
    at = next_separator(text, colon + 1);
    const std::size_t value = text.find_first_not_of(kJsonBlanks, colon + 1);
    if (!key.is_string() || at == text.size() || value >= at) {
      break;
    }
    spans.push_back({key.get<std::string>(), begin, text.find('"', begin), value,
                     text.find_last_not_of(kJsonBlanks, at - 1) + 1});
    if (spans.back().key == last) {
      break;
    }
  }
  return spans;
}

// The line break and indentation before the object's members.
std::string member_lead(std::string_view object, const std::vector<MemberSpan>& spans) {
  if (spans.empty()) {
    return "";
  }
  const MemberSpan& last = spans.back();
  return std::string(object.substr(last.begin, last.key_begin - last.begin));
}

std::string laid_out(std::string_view value, const std::string& lead) {
  const Json parsed = parse_json(value);
  if (!parsed.is_structured()) {
    return std::string(value);
  }
  if (lead.find('\n') == std::string::npos) {
    return parsed.dump();
  }
  std::string text;
  for (const char letter : parsed.dump(2)) {
    text += letter == '\n' ? lead : std::string(1, letter);
  }
  return text;
}

}  // namespace

std::string_view member_text(std::string_view object, std::string_view key) {
  const std::vector<MemberSpan> spans = member_spans(object, key);
  return !spans.empty() && spans.back().key == key ? spans.back().value(object) : "";
}

std::string with_member(std::string object, std::string_view key, std::string_view value) {
  const std::vector<MemberSpan> spans = member_spans(object, key);
  const std::string lead = member_lead(object, spans);
  const std::string text = laid_out(value, lead);
  const std::string entry = lead + Json(key).dump() + ": " + text;
  if (spans.empty()) {
    object.insert(object.find('{') + 1, entry);
  } else if (const MemberSpan& last = spans.back(); last.key == key) {
    object.replace(last.value_begin, last.end - last.value_begin, text);
  } else {
    object.insert(last.end, "," + entry);
  }
  return object;
}

std::string edit_json(std::string_view original, std::string_view wanted) {
  const Json before = try_parse_json(original);
  const Json after = try_parse_json(wanted);
  if (before == after) {
    return std::string(original);
  }
  if (!before.is_object() || !after.is_object() || before.empty()) {
    return std::string(wanted);
  }
  const std::vector<MemberSpan> spans = member_spans(original);
  const std::string lead = member_lead(original, spans);
  const std::vector<MemberSpan> wanted_spans = member_spans(wanted);
  std::map<std::string_view, std::string_view> values;  // The last of a repeated key counts.
  for (const MemberSpan& span : wanted_spans) {
    values[span.key] = span.value(wanted);
  }
  std::string members;  // Each has a comma in front.
  for (const MemberSpan& span : spans) {
    if (!after.contains(span.key)) {
      continue;
    }
    members += ',';
    members += original.substr(span.begin, span.value_begin - span.begin);
    if (before[span.key] == after[span.key]) {
      members += span.value(original);
    } else if (before[span.key].is_object()) {
      members += edit_json(span.value(original), values[span.key]);
    } else {
      members += laid_out(values[span.key], lead);
    }
  }
  for (const MemberSpan& span : wanted_spans) {
    if (!before.contains(span.key)) {
      members += "," + lead + Json(span.key).dump() + ": " + laid_out(span.value(wanted), lead);
    }
  }
  const std::size_t begin = spans.front().begin;
  return std::string(original).replace(begin, spans.back().end - begin, members.erase(0, 1));
}

}  // namespace yeto::adapter
