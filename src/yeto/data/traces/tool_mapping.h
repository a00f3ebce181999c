// SPDX-License-Identifier: Apache-2.0
// How the tools of OpenAI, Anthropic and MCP become the functions of a chat template. The converter
// and the API server both use these rules. Pure functions. Internal to this module.
#pragma once

#include <string>
#include <vector>

#include "yeto/data/rows/json_tree.h"
#include "yeto/data/traces/trace.h"

namespace yeto::data {

// The name that the model calls: `space__name`, or `name` in the default namespace.
std::string qualified_name(const std::string& space, const std::string& name);

struct ToolList {
  std::vector<DeclaredTool> tools;
  std::vector<std::string> vendor_types;  // of tools that run on a vendor's servers, left out
  std::string fault;                      // such as "tool 2 has no name"; that tool is left out
};
// A missing list has no tools.
ToolList read_tools(JsonValue list);

// Adds tools, or replaces those of the same name. Deferred tools come last, sorted by name, because
// a log and a request list them in different orders.
void merge_tools(std::vector<DeclaredTool> more, std::vector<DeclaredTool>& tools);

}  // namespace yeto::data
