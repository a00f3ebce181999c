// SPDX-License-Identifier: Apache-2.0
// Which tools a row declares if its log does not list them all. A list of only the tools that a
// session calls would tell the model what to call, so such sessions of one client share their list.
// Internal to this module.
#pragma once

#include <filesystem>
#include <map>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/traces/conversation.h"

namespace yeto::data {

// Every row pays for the shared tools. Rarer ones are only in the sessions that call them.
inline constexpr std::size_t kSharedToolsMax = 32;

// What one conversation declares and calls.
struct ToolUse {
  std::string client;
  std::vector<DeclaredTool> declared;
  bool has_all_tools = false;
  std::map<std::string, std::vector<std::string>> arguments;  // of the accepted calls, by tool
};
ToolUse tool_use(const TraceChat& chat);

struct ToolCatalog {
  // The tools that a client's sessions call without a declaration.
  struct Client {
    std::map<std::string, std::string> json;  // as in DeclaredTool, by name
    std::vector<std::string> shared;          // names; the one that most sessions call is first
  };
  std::vector<DeclaredTool> given;  // by the user
  std::map<std::string, Client> clients;
  ToolCounts counts;

  // A JSON list that has every tool that `use` calls: the given ones, those of the log, then the
  // others by name. Empty if there is no tool. Any thread.
  std::string tools_for(const ToolUse& use) const;
};

// Collects the tools of all conversations, and infers their parameters from the calls.
class ToolSurvey {
 public:
  explicit ToolSurvey(std::vector<DeclaredTool> given);
  ~ToolSurvey();
  void add(const ToolUse& use);
  ToolCatalog catalog() const;

 private:
  struct State;
  std::unique_ptr<State> state_;
};

// The file of --tools. kNotFound, kIo; kConfig if it is neither a list of tools nor a request.
Result<std::vector<DeclaredTool>> read_tools_file(const std::filesystem::path& path);

// A JSON object with the standard tools of each client: {client: {name: {description, properties,
// required}}}.
std::string_view known_tools_json();

}  // namespace yeto::data
