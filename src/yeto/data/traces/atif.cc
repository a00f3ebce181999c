// SPDX-License-Identifier: Apache-2.0
// ATIF v1, the Agent Trajectory Interchange Format: a list of steps, each of the system, the user
// or the agent; a step of the agent holds its reasoning, text, calls and their results.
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
  const JsonValue extra = step.find("extra");
  if (source == "system" && extra.find("context_management").find("boundary").text() == "replace") {
    add({.said = Said::kCompaction});  // From here on, the model had only this step's results.
    for (const JsonValue one : elements(step.find("observation").find("results"))) {
      say(Said::kUser, one.find("content"));
    }
    return;
  }
  if (source == "system" || source == "user") {
    say(source == "user" ? Said::kUser : Said::kSystem, message);
    observation(step, false);
    return;
  }
  if (source != "agent") {
    ++counts_.noted["other-item"];
    return;
  }
  // A step is only context if it was copied from an earlier run, decided by a program, or merged
  // from several responses, whose order is lost.
  const JsonValue responses = step.find("llm_call_count");
  train_ = !step.find("is_copied_context").is(JsonKind::kTrue) &&
           (responses.absent() || responses.text() == "1");
  if (log_.model.empty()) {
    log_.model = text_of(step, {"model_name"});
  }
  say(Said::kReasoning, step.find("reasoning_content"));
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
