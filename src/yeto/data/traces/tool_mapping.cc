// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/traces/tool_mapping.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/data/traces/trace_reader.h"

namespace yeto::data {
namespace {

// Templates know only functions, so a tool that takes free text gets this schema.
constexpr std::string_view kFreeTextSchema =
    R"({"type":"object","properties":{"input":{"type":"string"}},"required":["input"]})";
// Claude Code sends this tool only to switch a feature of its API on.
constexpr std::string_view kPlaceholderTool = "DeferredToolPlaceholder";

bool is_schema(JsonValue value) {
  return value.is(JsonKind::kObject) && (value.size() == 0 || value.find("properties") ||
                                         value.find("type").is(JsonKind::kString) ||
                                         first_of(value, {"anyOf", "oneOf", "allOf", "$ref"}));
}

// Returns what is wrong with the tool, if anything.
std::string read_tool(JsonValue tool, const std::string& space, ToolList& out) {
  if (!tool.is(JsonKind::kObject)) {
    return strf("must be an object, but is {}", json_kind_name(tool.kind()));
  }
  const std::string type = text_of(tool, {"type"});
  const bool is_search = type == "tool_search" && text_of(tool, {"execution"}) == "client";
  if (!is_search && !type.empty() && type != "function" && type != "custom" &&
      type != "namespace") {
    out.vendor_types.push_back(type);
    return {};
  }
  const JsonValue inner = first_of(tool, {"function", "custom", "schema"});
  const JsonValue body = inner.is(JsonKind::kObject) ? inner : tool;
  const std::string name = is_search ? type : text_of(body, {"name"});
  const JsonValue description = body.find("description");
  const JsonValue schema = first_of(body, {"parameters", "input_schema", "inputSchema"});
  if (name.empty()) {
    return "has no name";
  }
  if (!description.absent() && !description.is(JsonKind::kString)) {
    return "has a description that is not a string";
  }
  if (!schema.absent() && !is_schema(schema)) {
    return "has parameters that are not a JSON Schema";
  }
  if (body.find("tools").is(JsonKind::kArray)) {
    std::string fault;
    for (const JsonValue member : elements(body.find("tools"))) {
      const std::string own = read_tool(member, name, out);
      fault = own.empty() ? fault : "is a namespace with a tool that " + own;
    }
    return fault;
  }
  DeclaredTool made{.space = space.empty() ? text_of(body, {"namespace"}) : space,
                    .own_name = name,
                    .deferred = body.find("defer_loading").is(JsonKind::kTrue)};
  made.name = qualified_name(made.space, name);
  made.json = strf(R"({{"type":"function","function":{{"name":"{}","description":"{}",)", made.name,
                   description.text()) +
              R"("parameters":)";
  if (!schema.absent()) {
    made.call_type = is_search ? kSearchCall : kFunctionCall;
    append_as_written(schema, made.json);
  } else if (type == "custom") {
    made.call_type = kFreeTextCall;
    made.json += kFreeTextSchema;
  } else {
    made.json += R"({"type":"object","properties":{}})";
  }
  made.json += "}}";
  if (name != kPlaceholderTool) {
    out.tools.push_back(std::move(made));
  }
  return {};
}

}  // namespace

std::string qualified_name(const std::string& space, const std::string& name) {
  if (space.empty() || space == "functions" || name.empty()) {
    return name;
  }
  return space + (space.ends_with('_') || name.starts_with('_') ? "" : "__") + name;
}

ToolList read_tools(JsonValue list) {
  ToolList out;
  if (!list.absent() && !list.is(JsonKind::kArray)) {
    out.fault = strf("the tools must be a list, but are {}", json_kind_name(list.kind()));
  }
  std::size_t number = 0;
  for (const JsonValue tool : elements(list)) {
    ++number;
    if (const std::string fault = read_tool(tool, "", out); out.fault.empty() && !fault.empty()) {
      out.fault = strf("tool {} {}", number, fault);
    }
  }
  return out;
}

void merge_tools(std::vector<DeclaredTool> more, std::vector<DeclaredTool>& tools) {
  for (DeclaredTool& tool : more) {
    const auto same = std::ranges::find(tools, tool.name, &DeclaredTool::name);
    if (same == tools.end()) {
      tools.push_back(std::move(tool));
    } else {
      *same = std::move(tool);
    }
  }
  std::ranges::stable_sort(tools, {}, [](const DeclaredTool& tool) {
    return tool.deferred ? std::string_view(tool.name) : std::string_view();
  });
}

}  // namespace yeto::data
