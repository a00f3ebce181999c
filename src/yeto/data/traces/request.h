// SPDX-License-Identifier: Apache-2.0
// read_request: the chat messages and tools of a request to the API server. It runs the converter's
// code, so a model is served the conversation that it was trained on. Any thread.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/traces/trace.h"

namespace yeto::data {

enum class RequestApi : std::uint8_t { kResponses, kMessages };

struct ChatRequest {
  std::string messages{};  // a JSON list, as in a row
  std::vector<DeclaredTool> tools;
  std::vector<std::string> vendor_tools;  // the types of the tools that are left out
  bool has_media = false;                 // each is a placeholder in `messages`
};

// `body` is the request's JSON. Its `input` is a list without references. kData if it is invalid.
Result<ChatRequest> read_request(RequestApi api, std::string_view body);

}  // namespace yeto::data
