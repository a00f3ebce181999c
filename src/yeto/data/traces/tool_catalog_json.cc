// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <set>
#include <utility>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/data/traces/tool_catalog.h"
#include "yeto/data/traces/tool_mapping.h"
#include "yeto/data/traces/trace_reader.h"

namespace yeto::data {
namespace {

// Beyond these, the names in an object are probably data.
constexpr int kSchemaDepthMax = 5;
constexpr std::size_t kSchemaPropertiesMax = 32;

// Codex offers one of these, depending on its version and the model.
constexpr std::string_view kCommandTools[] = {"exec_command", "local_shell", "shell",
                                              "shell_command"};

bool is_command_tool(std::string_view name) {
  return std::ranges::find(kCommandTools, name) != std::end(kCommandTools);
}

bool declares(const std::vector<DeclaredTool>& tools, const std::string& name) {
  return std::ranges::find(tools, name, &DeclaredTool::name) != tools.end();
}

// ---- JSON Schema from values

std::string schema_type(const Json& value) {
  return value.is_number_integer() ? "integer" : value.type_name();
}

bool list_has(const Json& list, const Json& value) {
  return std::find(list.begin(), list.end(), value) != list.end();
}

void allow_type(Json& schema, const std::string& type) {
  const Json& before = member(schema, "type");
  Json types = before.is_array() ? before : Json::array();
  if (before.is_string()) {
    types.push_back(before);
  }
  if (list_has(types, type) || (type == "integer" && list_has(types, "number"))) {
    return;
  }
  const auto narrower = std::find(types.begin(), types.end(), Json("integer"));
  if (type == "number" && narrower != types.end()) {
    *narrower = type;
  } else {
    types.push_back(type);
  }
  schema["type"] = types.size() == 1 ? types.front() : types;
}

void widen_schema(Json& schema, const Json& value, int depth);

// A property is required as long as every object has it.
void widen_properties(Json& schema, const Json& object, int depth) {
  const bool first = !schema.contains("properties");
  if (first) {
    schema["properties"] = Json::object();
  }
  const Json required_before = member(schema, "required");
  Json required = Json::array();
  Json& properties = schema["properties"];
  for (const auto& [name, value] : object.items()) {
    if (!properties.contains(name)) {
      if (depth > 0 && properties.size() >= kSchemaPropertiesMax) {
        continue;
      }
      properties[name] = Json::object();
    }
    widen_schema(properties[name], value, depth + 1);
    if (first) {
      required.push_back(name);
    }
  }
  for (const Json& name : required_before) {
    if (object.contains(name.get<std::string>())) {
      required.push_back(name);
    }
  }
  if (required.empty()) {
    schema.erase("required");
  } else {
    schema["required"] = std::move(required);
  }
}

// Changes `schema` as little as possible, so that `value` is valid too.
void widen_schema(Json& schema, const Json& value, int depth) {
  allow_type(schema, schema_type(value));
  if (schema.contains("enum") && !list_has(schema["enum"], value)) {
    schema.erase("enum");
  }
  if (value.is_object() && depth < kSchemaDepthMax) {
    widen_properties(schema, value, depth);
  } else if (value.is_array()) {
    if (!schema.contains("items")) {
      schema["items"] = Json::object();
    }
    for (std::size_t i = 0; i < value.size() && depth < kSchemaDepthMax; ++i) {
      widen_schema(schema["items"], value[i], depth + 1);
    }
  }
}

// The shared tools of a client, without the command tools that this session was not offered.
std::set<std::string> shared_tools(const ToolCatalog::Client& client, const ToolUse& use) {
  bool has_command = std::ranges::any_of(
      use.arguments, [](const auto& called) { return is_command_tool(called.first); });
  std::set<std::string> names;
  for (const std::string& name : client.shared) {
    if (use.client != kCodex || !is_command_tool(name) || !std::exchange(has_command, true)) {
      names.insert(name);
    }
  }
  return names;
}

}  // namespace

// A tool that is called without a declaration. A standard tool starts with its known parameters,
// which change between versions, so its calls can add to them.
class CalledTool {
 public:
  CalledTool(const std::string& client, const std::string& name) : name_(plain_text(name)) {
    static const Json kKnown = parse_json(known_tools_json());
    const Json& known = member(member(kKnown, client.c_str()), name.c_str());
    if (known.contains("description")) {
      description_ = text_in(known, "description");
      required_ = known.value("required", Json::array());
      known_ = {{"type", "object"}, {"properties", known["properties"]}, {"required", required_}};
    }
  }

  void add_session(const std::vector<std::string>& calls) {
    for (const std::string& text : calls) {
      Json arguments = try_parse_json(plain_text(text));
      if (!arguments.is_object()) {  // it has a number that no double holds
        arguments = Json::object();
      }
      widen_schema(inferred_, arguments, 0);
      const auto is_given = [&](const Json& parameter) {
        return arguments.contains(parameter.get<std::string>());
      };
      if (!description_.empty() && std::all_of(required_.begin(), required_.end(), is_given)) {
        widen_schema(known_, arguments, 0);
        is_known_ = true;
      }
    }
    ++sessions_;
  }

  std::string json() const {
    const Json function{{"name", name_},
                        {"description", is_known_ ? description_ : ""},
                        {"parameters", is_known_ ? known_ : inferred_}};
    return compact_json({{"type", "function"}, {"function", function}});
  }
  bool is_known() const { return is_known_; }
  std::uint64_t sessions() const { return sessions_; }

 private:
  std::string name_;
  std::string description_;  // of the standard tool with this name, if there is one
  Json required_;            // likewise
  Json known_;               // likewise
  Json inferred_ = Json::object();
  bool is_known_ = false;  // if no call has the required parameters, it only shares the name
  std::uint64_t sessions_ = 0;
};

ToolUse tool_use(const TraceChat& chat) {
  ToolUse use{chat.client, chat.declared, chat.has_all_tools, {}};
  for (const TraceTurn& turn : chat.turns) {
    for (const TraceCall& call : turn.calls) {
      if (!call.rejected) {
        use.arguments[call.name].push_back(call.arguments);
      }
    }
  }
  return use;
}

std::string ToolCatalog::tools_for(const ToolUse& use) const {
  std::string out;
  std::set<std::string> listed;
  const auto append = [&](const std::string& name, const std::string& json) {
    if (listed.insert(name).second) {
      out += out.empty() ? '[' : ',';
      out += json;
    }
  };
  for (const std::vector<DeclaredTool>* tools : {&given, &use.declared}) {
    for (const DeclaredTool& tool : *tools) {
      append(tool.name, tool.json);
    }
  }
  static const Client kNoTools;
  const auto found = clients.find(use.client);
  const Client& client = found == clients.end() ? kNoTools : found->second;
  std::set<std::string> others = shared_tools(use.has_all_tools ? kNoTools : client, use);
  for (const auto& [name, calls] : use.arguments) {
    others.insert(name);
  }
  for (const std::string& name : others) {
    if (const auto surveyed = client.json.find(name); surveyed != client.json.end()) {
      append(name, surveyed->second);
    } else if (!listed.contains(name)) {  // the log has grown since the survey
      CalledTool tool(use.client, name);
      tool.add_session(use.arguments.at(name));
      append(name, tool.json());
    }
  }
  return out.empty() ? out : out + "]";
}

struct ToolSurvey::State {
  std::vector<DeclaredTool> given;
  std::set<std::string> declared;                                   // by any log
  std::map<std::string, std::map<std::string, CalledTool>> called;  // by client and name
};

ToolSurvey::ToolSurvey(std::vector<DeclaredTool> given) : state_(std::make_unique<State>()) {
  state_->given = std::move(given);
}

ToolSurvey::~ToolSurvey() = default;

void ToolSurvey::add(const ToolUse& use) {
  for (const DeclaredTool& tool : use.declared) {
    if (!declares(state_->given, tool.name)) {
      state_->declared.insert(tool.name);
    }
  }
  for (const auto& [name, calls] : use.arguments) {
    if (!declares(state_->given, name) && !declares(use.declared, name)) {
      auto& tools = state_->called[use.client];
      tools.try_emplace(name, use.client, name).first->second.add_session(calls);
    }
  }
}

ToolCatalog ToolSurvey::catalog() const {
  ToolCatalog out;
  out.given = state_->given;
  out.counts.given = state_->given.size() + state_->declared.size();
  for (const auto& [client_name, tools] : state_->called) {
    ToolCatalog::Client& client = out.clients[client_name];
    for (const auto& [name, tool] : tools) {
      client.json[name] = tool.json();
      client.shared.push_back(name);
      ++(tool.is_known() ? out.counts.known : out.counts.inferred);
    }
    const auto sessions = [&called = tools](const std::string& name) {
      return called.at(name).sessions();
    };
    std::ranges::stable_sort(client.shared, std::greater<>(), sessions);
    client.shared.resize(std::min(client.shared.size(), kSharedToolsMax));
  }
  return out;
}

Result<std::vector<DeclaredTool>> read_tools_file(const std::filesystem::path& path) {
  const auto refuse = [&](std::string what) {
    return fail(ErrorCode::kConfig, "--tools: " + what, path.string(),
                R"(write a list like [{"type": "function", "function": {"name": "…", )"
                R"("description": "…", "parameters": {"type": "object", "properties": {}}}}])");
  };
  YETO_ASSIGN(const std::string content, read_text_file(path));
  std::string_view text = content;
  text.remove_prefix(text.starts_with("\xef\xbb\xbf") ? 3 : 0);
  JsonTree tree;
  if (const std::optional<JsonFault> fault = tree.parse(text)) {
    const auto line = 1 + std::ranges::count(text.substr(0, fault->at), '\n');
    return refuse(strf("line {} is not valid JSON: {}", line, fault->what));
  }
  // A request and the reply of an MCP server have a list in `tools`. Codex's may be in `input`.
  const JsonValue root = tree.root();
  std::vector<JsonValue> lists{first_of(root, {"tools", "input"}) ? root.find("tools") : root};
  for (const JsonValue item : elements(root.find("input"))) {
    if (text_of(item, {"type"}) == "additional_tools") {
      lists.push_back(item.find("tools"));
    }
  }
  std::vector<DeclaredTool> tools;
  for (const JsonValue list : lists) {
    ToolList read = read_tools(list);
    if (!read.fault.empty()) {
      return refuse(read.fault);
    }
    std::set<std::string> names;
    for (const DeclaredTool& tool : read.tools) {
      if (!names.insert(tool.name).second) {
        return refuse(strf("two tools have the name `{}`", tool.name));
      }
    }
    merge_tools(std::move(read.tools), tools);
  }
  if (tools.empty()) {
    return refuse("the list is empty");
  }
  return tools;
}

}  // namespace yeto::data
