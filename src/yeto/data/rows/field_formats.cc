// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/rows/field_formats.h"

#include <algorithm>
#include <map>

#include "yeto/base/format.h"
#include "yeto/base/words.h"

namespace yeto::data {
namespace {

// A column, or a part of one: "chosen.1.content".
JsonValue value_at_path(JsonValue row, std::string_view path) {
  path.remove_prefix(path.starts_with('?') ? 1 : 0);
  if (const JsonValue column = row.find(path)) {
    return column;
  }
  JsonValue value = row;
  for (const std::string& name : split(path, '.')) {
    const double index = number_of(name).value_or(-1);
    if (!value.is(JsonKind::kArray) || index < 0) {
      value = value.find(name);
      continue;
    }
    value = value.first();
    for (int i = 0; i < index && value; ++i) {
      value = value.next();
    }
  }
  return value;
}

// Canonical text. A list has a line for each item, and other values are written as JSON.
std::string text_of(JsonValue value) {
  if (value.is(JsonKind::kString)) {
    return std::string(value.text());
  }
  std::string out;
  if (!value.is(JsonKind::kArray)) {
    append_as_written(value, out);
    return canonical_text(out);
  }
  for (JsonValue item = value.first(); item; item = item.next()) {
    out += text_of(item) + (item.next() ? "\\n" : "");
  }
  return out;
}

// JSON, or nothing if a column is missing. A column that stands alone keeps its type.
std::string formatted_value(JsonValue row, const FieldFormat& format) {
  const bool is_copy = format.texts == std::vector<std::string>{"", ""};
  std::string text = format.texts.front();
  for (std::size_t i = 0; i < format.columns.size(); ++i) {
    const JsonValue value = value_at_path(row, format.columns[i]);
    if (is_copy && !value.absent()) {
      append_as_written(value, text);
      return text;
    }
    if (value.absent()) {
      return {};
    }
    text += format.columns[i].starts_with('?') ? "" : text_of(value);
    text += format.texts[i + 1];
  }
  return strf("\"{}\"", text);
}

}  // namespace

Result<FieldFormat> parse_field_format(std::string_view field, std::string_view text) {
  FieldFormat format{std::string(field), {""}, {}};
  while (!text.empty()) {
    std::size_t size = std::min(text.find_first_of("{}"), text.size());
    if (size > 0) {
      format.texts.back() += canonical_text(text.substr(0, size));
    } else if (text.starts_with("{{") || text.starts_with("}}")) {
      format.texts.back() += text.front();
      size = 2;
    } else {
      const std::size_t end = text.find_first_of("{}", 1);
      if (text.front() != '{' || end == std::string_view::npos || text[end] != '}' || end == 1) {
        return fail(ErrorCode::kUsage, strf("the braces in {}= do not match", field), "",
                    "write a column as {name}, and a brace as {{ or }}");
      }
      format.columns.push_back(canonical_text(text.substr(1, end - 1)));
      format.texts.emplace_back();
      size = end + 1;
    }
    text.remove_prefix(size);
  }
  return format;
}

std::string formatted_row(JsonValue row, const std::vector<FieldFormat>& formats) {
  const auto is_filled = [&](const std::string& column) {
    const JsonValue value = value_at_path(row, column);
    return value.is(JsonKind::kString) ? !value.text().empty() : !value.absent();
  };
  std::map<std::string_view, const FieldFormat*> chosen;
  for (const FieldFormat& format : formats) {
    const FieldFormat*& current = chosen[format.field];
    if (current == nullptr || !std::ranges::all_of(current->columns, is_filled)) {
      current = &format;
    }
  }
  std::string members;
  for (const auto& [name, format] : chosen) {
    if (const std::string value = formatted_value(row, *format); !value.empty()) {
      members += strf("{}\"{}\":{}", members.empty() ? "" : ",", name, value);
    }
  }
  return "{" + members + "}";
}

}  // namespace yeto::data
