// SPDX-License-Identifier: Apache-2.0
// Tool calls and tool definitions.
#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/data/rows/normaliser.h"

namespace yeto::data {
namespace {

constexpr std::string_view kNoParameters = R"({"type":"object","properties":{}})";

// xLAM maps each parameter's name to its description and a type of Python, as in "str, optional".
bool is_xlam_parameters(JsonValue parameters) {
  for (JsonValue key = parameters.first(); key; key = key.next().next()) {
    if (!key.next().find("type").is(JsonKind::kString)) {
      return false;
    }
  }
  return parameters.is(JsonKind::kObject) && parameters.size() > 0;
}

std::string_view schema_type(std::string_view python) {
  constexpr Names kTypes[] = {"integer int", "number float", "boolean bool", "object dict",
                              "array list tuple set"};
  python.remove_prefix(python.starts_with("Optional[") ? python.find('[') + 1 : 0);
  const std::string name = folded_name(python.substr(0, python.find_first_of("[],")));
  const auto* found = std::ranges::find_if(kTypes, [&](Names one) { return has_name(one, name); });
  return found == std::end(kTypes) ? "string" : found->substr(0, found->find(' '));
}

void append_xlam_schema(JsonValue parameters, std::string& out) {
  std::string properties, required;
  for (JsonValue name = parameters.first(); name; name = name.next().next()) {
    const std::string_view type = name.next().find("type").text();
    properties += strf(R"({}"{}":{{"type":"{}")", properties.empty() ? "" : ",", name.text(),
                       schema_type(type));
    for (JsonValue key = name.next().first(); key; key = key.next().next()) {
      if (key.text() != "type") {
        properties += strf(",\"{}\":", key.text());
        append_as_written(key.next(), properties);
      }
    }
    properties += '}';
    if (folded_name(type).find("optional") == std::string::npos) {
      required += strf(R"({}"{}")", required.empty() ? "" : ",", name.text());
    }
  }
  out += strf(R"({{"type":"object","properties":{{{}}},"required":[{}]}})", properties, required);
}

}  // namespace

bool Normaliser::calls(JsonValue list, Message& message) {
  if (list.absent()) {
    return true;
  }
  if (!list.is(JsonKind::kArray)) {
    return refuse(Rule::kToolShape, strf("{}: `tool_calls` must be a list, it is {}", here(),
                                         json_kind_name(list.kind())));
  }
  for (JsonValue item = list.first(); item; item = item.next()) {
    if (!call(item, message)) {
      return false;
    }
  }
  return true;
}

bool Normaliser::call(JsonValue value, Message& message) {
  Fields outer = open(value, Level::kNested);
  const bool wrapped = outer.find("function").value.is(JsonKind::kObject);
  Fields inner = open(wrapped ? outer.take("function").value : JsonValue(), Level::kNested);
  Fields& function = wrapped ? inner : outer;
  const JsonValue name =
      function.take(function.find("name").value ? "name" : field::kCalledTool).value;
  if (!name.is(JsonKind::kString) || name.text().empty()) {
    return refuse(Rule::kToolShape, strf("{} has a tool call without a name", here()));
  }
  ToolCall call;
  call.name = name.text();
  const Field passed = function.take("arguments parameters input");
  if (!arguments(passed.value ? passed.value : function.take(field::kArguments).value,
                 call.arguments) ||
      !optional_text(outer.take("id call_id tool_call_id"), call.id)) {
    return false;
  }
  outer.take("type");
  close(outer, path_ + "tool_calls[].");
  close(inner, path_ + "tool_calls[].function.");
  message.calls.push_back(std::move(call));
  return true;
}

// One call or a list of them, as JSON or as a string that holds it.
bool Normaliser::called_function(JsonValue value, Message& message) {
  const JsonValue made = parsed(value);
  return made.is(JsonKind::kArray) ? calls(made, message) : call(made, message);
}

bool Normaliser::column_calls(Fields& row, Names column, Message& message) {
  const Field found = row.take(column);
  if (column != field::kCalledTool) {
    return called_function(found.value, message);
  }
  if (!found.value.is(JsonKind::kString) || is_blank(found.value.text())) {
    return refuse_type(found, "a tool's name");
  }
  ToolCall& call = message.calls.emplace_back();
  call.name = found.value.text();
  return arguments(row.take(field::kArguments).value, call.arguments);
}

// Some writers encode the arguments into a string, some twice; templates get one object.
bool Normaliser::arguments(JsonValue value, TwoOrders& out) {
  if (value.absent() || (value.is(JsonKind::kString) && is_blank(value.text()))) {
    out = {"{}", "{}"};
    return true;
  }
  const JsonValue object = parsed(parsed(value));
  if (!object.is(JsonKind::kObject)) {
    return refuse(Rule::kToolShape,
                  strf("{}: the arguments of a tool call are not a JSON object", here()));
  }
  append_as_written(object, out.written);
  append_sorted(object, out.sorted);
  return true;
}

bool Normaliser::tools(const Field& found) {
  const JsonValue value = found.value;
  if (value.absent() || (value.is(JsonKind::kString) && is_blank(value.text()))) {
    return true;
  }
  const JsonValue list = parsed(value);
  if (!list.is(JsonKind::kArray)) {
    return refuse(Rule::kToolShape,
                  strf("`{}` must be a list, or a string that holds one as JSON", found.name));
  }
  if (list.size() == 0) {
    return true;
  }
  std::string& written = chat_.tools.written;
  for (JsonValue entry = list.first(); entry; entry = entry.next()) {
    written += written.empty() ? '[' : ',';
    if (!tool(entry, written)) {
      return false;
    }
  }
  written += ']';
  JsonTree again;
  if (again.parse(written)) {
    return refuse(Rule::kToolShape, strf("`{}` is nested too deeply", found.name));
  }
  append_sorted(again.root(), chat_.tools.sorted);
  return true;
}

// In the form {"type":"function","function":{…}}, whichever of the two the entry had. The template
// gets every field of the function.
bool Normaliser::tool(JsonValue entry, std::string& out) {
  const JsonValue inner = entry.find("function");
  const JsonValue function = inner.is(JsonKind::kObject) ? inner : entry;
  const JsonValue name = function.find("name");
  if (!name.is(JsonKind::kString) || name.text().empty()) {
    return refuse(Rule::kToolShape, "`tools` has a tool without a name");
  }
  if (inner.is(JsonKind::kObject)) {
    Fields envelope = open(entry, Level::kNested);
    envelope.take("type");
    envelope.take("function");
    close(envelope, "tools[].");
  }
  // Anthropic and MCP call the parameters `input_schema` and `inputSchema`.
  const Field schema = function.find("parameters").absent()
                           ? open(function, Level::kNested).find("input_schema")
                           : Field{};
  out += R"({"type":"function","function":{)";
  for (JsonValue key = function.first(); key; key = key.next().next()) {
    const bool envelope = !inner && key.text() == "type";
    if (envelope || (key.text() == "parameters" && key.next().absent())) {
      continue;
    }
    const bool is_schema = !schema.value.absent() && key.text() == schema.name;
    out += strf("\"{}\":", is_schema ? "parameters" : key.text());
    const bool is_xlam =
        key.text() == "parameters" && !recipe_.has_settled_fields && is_xlam_parameters(key.next());
    (is_xlam ? append_xlam_schema : append_as_written)(key.next(), out);
    out += ',';
  }
  if (function.find("parameters").absent() && schema.value.absent()) {
    out += strf("\"parameters\":{},", kNoParameters);
  }
  out.back() = '}';
  out += '}';
  return true;
}

}  // namespace yeto::data
