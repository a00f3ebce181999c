// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/json_hints.h"

#include <algorithm>
#include <utility>

#include "yeto/base/format.h"
#include "yeto/base/utf8.h"

namespace yeto::data {
namespace {

constexpr std::size_t kExcerptBytes = 30;

// By the text at the fault.
constexpr std::pair<std::string_view, std::string_view> kJsonMistakes[] = {
    {"NaN", "JSON has no NaN; write null, as pandas' to_json does"},
    {"nan", "JSON has no NaN; write null, as pandas' to_json does"},
    {"Infinity", "JSON has no Infinity; write null"},
    {"None", "this is Python's notation; write rows with json.dumps"},
    {"True", "this is Python's notation; write rows with json.dumps"},
    {"False", "this is Python's notation; write rows with json.dumps"},
    {"'", "JSON needs double quotes; in Python, write rows with json.dumps"},
    {"```", "remove the Markdown code fence"},
    {"//", "JSON has no comments"},
    {"/*", "JSON has no comments"},
    {"#", "JSON has no comments"},
    {"\u201c", "JSON needs straight quotes, not curly ones"},
    {"\u201d", "JSON needs straight quotes, not curly ones"},
    {"\u00a0", "this is a no-break space; use an ordinary one"},
    {"\ufeff", "this is a byte-order mark"},
};

std::string_view likely_mistake(std::string_view text, std::size_t at) {
  const std::string_view rest = text.substr(at);
  for (const auto& [start, mistake] : kJsonMistakes) {
    if (rest.starts_with(start)) {
      return mistake;
    }
  }
  const std::size_t before = text.substr(0, at).find_last_not_of(" \t\r\n");
  const bool after_comma = before != std::string_view::npos && text[before] == ',';
  if (rest == "," || (after_comma && (rest.starts_with('}') || rest.starts_with(']')))) {
    return "remove the trailing comma";
  }
  return {};
}

}  // namespace

std::string explain_json_fault(std::string_view text, const JsonFault& fault) {
  std::string out = strf("{}, at column {}", fault.what, fault.at + 1);
  const std::string_view rest = text.substr(fault.at);
  std::string excerpt = utf8_fit(rest, kExcerptBytes);
  const bool cut = excerpt.size() < rest.size();
  std::replace_if(
      excerpt.begin(), excerpt.end(), [](char c) { return static_cast<std::uint8_t>(c) < 0x20; },
      ' ');
  if (!excerpt.empty()) {
    out += strf(": `{}{}`", excerpt, cut ? "…" : "");
  }
  const std::string_view mistake = likely_mistake(text, fault.at);
  return mistake.empty() ? out : strf("{}; {}", out, mistake);
}

std::string wrapped_rows_hint(std::string_view head) {
  std::string_view key;  // the last string that was passed
  int depth = 0;
  for (std::size_t at = 0; at < head.size(); ++at) {
    const char c = head[at];
    if (c == '"') {
      const std::size_t begin = ++at;
      while (at < head.size() && head[at] != '"') {
        at += head[at] == '\\' ? 2 : 1;
      }
      key = head.substr(begin, at - begin);
    } else if (c == '[' && depth == 1) {
      const std::size_t first = head.find_first_not_of(" \t\r\n", at + 1);
      if (first != std::string_view::npos && head[first] == '{' && key != "tools") {
        return key == "messages" || key == "conversations"
                   ? ""
                   : strf(
                         "if the rows are the list under the key \"{0}\", extract them: "
                         "jq -c '.[\"{0}\"][]' OLD.json > NEW.jsonl",
                         utf8_fit(key, 100));
      }
    }
    depth += c == '{' || c == '[' ? 1 : c == '}' || c == ']' ? -1 : 0;
  }
  return {};
}

}  // namespace yeto::data
