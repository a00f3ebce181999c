// SPDX-License-Identifier: Apache-2.0
// ATIF, the Agent Trajectory Interchange Format: a list of steps, each of the system, the user or
// the agent; a step of the agent holds its reasoning, text, calls and what they gave back.
#include "yeto/data/traces/trace_reader.h"

namespace yeto::data {

void TraceReader::trajectory(JsonValue root) {
  const JsonValue agent = root.find("agent");
  log_.id = text_of(root, {"trajectory_id", "session_id"});
  log_.model = text_of(agent, {"model_name"});
  if (std::string name = text_of(agent, {"name"}); !name.empty()) {
    log_.client = std::move(name);
  }
  declare(agent.find("tool_definitions"), agent.find("tool_definitions").size() > 0);
  const JsonValue steps = root.find("steps");
  for (JsonValue one = steps.is(JsonKind::kArray) ? steps.first() : JsonValue(); one;
       one = one.next()) {
    step(one);
  }
  log_.success.reset();
  const JsonValue totals = root.find("final_metrics");
  for (const JsonValue place : {totals.find("extra"), totals, root.find("extra"), root}) {
    const JsonValue success = place.find("success");
    if (success.is(JsonKind::kTrue) || success.is(JsonKind::kFalse)) {
      log_.success = success.is(JsonKind::kTrue);
    }
  }
}

void TraceReader::step(JsonValue step) {
  const std::string source = text_of(step, {"source"});
  const JsonValue message = step.find("message");
  if (source == "system" || source == "user") {
    say(source == "user" ? Said::kUser : Said::kSystem, message);
    observation(step, false);
    return;
  }
  if (source != "agent" && source != "assistant" && source != "model") {
    ++counts_.noted["other-item"];
    return;
  }
  const JsonValue extra = step.find("extra");
  // Copied from an earlier run, or decided by a program: context, nothing to learn.
  train_ = !step.find("is_copied_context").is(JsonKind::kTrue) &&
           step.find("llm_call_count").text() != "0";
  if (log_.model.empty()) {
    log_.model = text_of(step, {"model_name"});
  }
  JsonValue thought = first_of(step, {"reasoning_content", "thinking", "reasoning"});
  thought = thought ? thought : first_of(extra, {"reasoning_content", "thinking", "reasoning"});
  say(Said::kReasoning, thought);
  say(Said::kAnswer, message);
  const JsonValue own_calls = step.find("tool_calls");
  const JsonValue all_calls = own_calls.size() > 0 ? own_calls : extra.find("tool_calls");
  calls(all_calls);
  observation(step, all_calls.size() > 0);
  train_ = true;
}

// An agent that writes its commands as text gets their output as a message.
void TraceReader::observation(JsonValue step, bool has_calls) {
  const JsonValue results = step.find("observation").find("results");
  for (JsonValue one = results.is(JsonKind::kArray) ? results.first() : JsonValue(); one;
       one = one.next()) {
    if (has_calls || !one.find("source_call_id").absent()) {
      result(one);
    } else {
      say(Said::kContext, one.find("content"));
    }
  }
}

}  // namespace yeto::data
