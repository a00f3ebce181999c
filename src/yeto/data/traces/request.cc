// SPDX-License-Identifier: Apache-2.0
#include "yeto/data/traces/request.h"

#include "yeto/base/format.h"
#include "yeto/data/traces/conversation.h"
#include "yeto/data/traces/trace_reader.h"

namespace yeto::data {

Result<ChatRequest> read_request(RequestApi api, std::string_view body) {
  const std::string text = repaired(body);
  JsonTree tree;
  if (const std::optional<JsonFault> fault = tree.parse(text)) {
    return fail(ErrorCode::kData, strf("the body is not valid JSON: {}", fault->what));
  }
  TraceCounts counts;
  TraceReader reader(api == RequestApi::kResponses ? kCodex : kClaudeCode, counts);
  if (api == RequestApi::kResponses) {
    reader.responses_request(tree.root());
  } else {
    reader.messages_request(tree.root());
  }
  TraceLog log = reader.take();
  if (!log.problem.empty()) {
    return fail(ErrorCode::kData, log.problem);
  }
  ChatRequest out{.tools = log.prompts.back().tools,
                  .vendor_tools = std::move(log.vendor_tools),
                  .has_media = counts.noted.contains("media")};
  out.messages = request_messages(std::move(log), counts);
  if (counts.dropped.contains("result-without-call")) {
    return fail(ErrorCode::kData, "the id of a tool's result must be that of an earlier call");
  }
  return out;
}

}  // namespace yeto::data
