// SPDX-License-Identifier: Apache-2.0
// Session logs of Claude Code. Each line is a record that names the one before it in `parentUuid`.
// A response has one record for each of its blocks, all with the same `message.id`. Attachments
// hold the system prompt, the tools and the client's reminders; in older logs, most of these are
// missing.
#include <algorithm>

#include "yeto/data/traces/tool_mapping.h"
#include "yeto/data/traces/trace_reader.h"

namespace yeto::data {
namespace {

// Attachments whose text is in older logs. Of the others, these have only the data for a text.
constexpr std::string_view kTextAttachments[] = {"nested_memory", "skill_listing",
                                                 "hook_additional_context"};

// Values of TraceItem::order. The user's messages have 0.
constexpr int kResultOrder = -2;
constexpr int kReminderOrder = -1;
constexpr int kSystemOrder = 1;

bool is_set(JsonValue record, std::string_view name) {
  return record.find(name).is(JsonKind::kTrue);
}

// The text of content that is a string or a single block.
std::string_view only_text(JsonValue content) {
  const bool one_block = content.is(JsonKind::kArray) && content.size() == 1;
  return one_block ? content.first().find("text").text() : content.text();
}

// Whether a record of the type `user` was written by the user.
bool is_request(JsonValue record) {
  const JsonValue content = record.find("message").find("content");
  const bool has_result = content.is(JsonKind::kArray) && content.first().find("tool_use_id");
  return !has_result && !is_set(record, "isMeta") && !is_claude_notice(only_text(content));
}

// The client sends a reminder in the role of the system without its tags.
std::string without_reminder_tags(const std::string& text) {
  constexpr std::string_view kOpen = "<system-reminder>\\n";
  constexpr std::string_view kClose = "\\n</system-reminder>";
  const bool tagged = text.size() >= kOpen.size() + kClose.size() && text.starts_with(kOpen) &&
                      text.ends_with(kClose);
  return tagged ? text.substr(kOpen.size(), text.size() - kOpen.size() - kClose.size()) : text;
}

void arrange_as_sent(TraceLog& log) {
  std::vector<TraceItem>& items = log.items;
  for (TraceItem& item : items) {
    if (item.order == kSystemOrder && log.prompts[item.prompt].has_system_turns) {
      item.text = without_reminder_tags(item.text);
    } else if (item.order == kSystemOrder) {
      item.order = kReminderOrder;
    }
  }
  const auto is_input = [](const TraceItem& item) {
    return item.said <= Said::kUser || item.said == Said::kResult;
  };
  for (auto begin = items.begin(); begin != items.end();) {
    const auto end = std::find_if_not(begin, items.end(), is_input);
    std::ranges::stable_sort(begin, end, {}, [](const TraceItem& item) {
      return item.said == Said::kResult ? kResultOrder : item.order;
    });
    begin = std::find_if(end, items.end(), is_input);
  }
  // It joins the texts of the system into one message. Without such turns, it puts a reminder into
  // the output before it, and trims that.
  for (std::size_t i = 1; i < items.size(); ++i) {
    std::string& output = items[i - 1].text;
    if (items[i - 1].order == kSystemOrder && items[i].order == kSystemOrder) {
      items[i].text.insert(0, std::exchange(output, {}) + "\\n\\n");
    }
    if (items[i - 1].said == Said::kResult && items[i].order == kReminderOrder &&
        !log.prompts[items[i].prompt].has_system_turns) {
      const std::string plain = plain_text(output);
      output =
          canonical_text(plain.substr(std::min(plain.find_first_not_of(" \t\r\n"), plain.size())));
    }
  }
}

}  // namespace

// A record may be written before its parent, such as a result before its call. Only the end of the
// file tells whether the parent is there at all.
void ClaudeCodeReader::record(JsonValue record) {
  std::string parent = text_of(record, {"parentUuid"});
  if (held_.empty() && (parent.empty() || read_.contains(parent))) {
    read(record);
    return;
  }
  held_.push_back({text_of(record, {"uuid"}), std::move(parent), ""});
  append_as_written(record, held_.back().json);
}

// In the order of the file, except that a record waits for its parent.
void ClaudeCodeReader::read_held() {
  std::unordered_set<std::string_view> in_file;
  for (const HeldRecord& held : held_) {
    in_file.insert(held.uuid);
  }
  JsonTree tree;
  const auto read_once = [&](HeldRecord& held) {
    const std::string json = std::exchange(held.json, {});
    if (!json.empty() && !tree.parse(json)) {
      read(tree.root());
    }
  };
  std::unordered_map<std::string_view, std::vector<HeldRecord*>> waiting;  // by parent
  for (HeldRecord& held : held_) {
    if (!held.parent.empty() && in_file.contains(held.parent) && !read_.contains(held.parent)) {
      waiting[held.parent].push_back(&held);
      continue;
    }
    std::vector<HeldRecord*> ready{&held};
    for (std::size_t i = 0; i < ready.size(); ++i) {
      read_once(*ready[i]);
      if (const auto children = waiting.extract(ready[i]->uuid)) {
        ready.insert(ready.end(), children.mapped().begin(), children.mapped().end());
      }
    }
  }
  std::ranges::for_each(held_, read_once);  // those whose parents form a cycle
  held_.clear();
}

// Subagents that run at the same time write their records between each other's.
void ClaudeCodeReader::read(JsonValue record) {
  read_.insert(text_of(record, {"uuid"}));
  std::size_t index = conversations_.size();
  if (is_set(record, "isSidechain")) {
    const std::string parent = text_of(record, {"parentUuid", "logicalParentUuid"});
    const std::string agent = text_of(record, {"agentId"});
    if (!agent.empty()) {
      index = sidechains_.emplace(agent, index).first->second;
    } else {
      const auto found = parent.empty() ? sidechains_.end() : sidechains_.find(parent);
      index = found == sidechains_.end() ? index : found->second;
      sidechains_[text_of(record, {"uuid"})] = index;
    }
  } else {
    index = main_.value_or(index);
    main_ = index;
  }
  if (index == conversations_.size()) {
    conversations_.emplace_back(kClaudeCode, counts_);
  }
  const std::string parent = text_of(record, {"parentUuid"});
  if (!parent.empty() && !read_.contains(parent)) {
    conversations_[index].lost_record();
  }
  conversations_[index].claude_record(record);
}

std::vector<TraceLog> ClaudeCodeReader::take() {
  read_held();
  std::vector<TraceLog> logs;
  for (TraceReader& conversation : conversations_) {
    if (!conversation.empty()) {
      logs.push_back(conversation.take());
      arrange_as_sent(logs.back());
    }
  }
  return logs;
}

void TraceReader::claude_record(JsonValue record) {
  const std::string uuid = text_of(record, {"uuid"});
  if (ranges_.contains(uuid)) {  // a resumed session may write its history again
    return;
  }
  const std::string session = text_of(record, {"sessionId"});
  if (log_.id.empty()) {
    log_.id = session;
    log_.working_directory = text_of(record, {"cwd"});
  }
  link({session, log_.id});  // copied records may keep the id of their session
  link({session, text_of(record.find("forkedFrom"), {"sessionId"})});
  const std::string type = text_of(record, {"type"});
  const std::string subtype = text_of(record, {"subtype"});
  if (type == "user" && is_request(record) && !is_set(record, "isCompactSummary")) {
    rewind_to(text_of(record, {"parentUuid"}));
  }
  const std::size_t begin = log_.items.size();
  if (type == "user") {
    claude_user(record);
  } else if (type == "assistant") {
    claude_assistant(record);
  } else if (type == "attachment") {
    claude_attachment(record);
  } else if (subtype == "compact_boundary") {
    claude_compaction(record);
  } else if (subtype == "local_command") {
    say(Said::kContext, record.find("content"));
  } else if (type == "system" && !record.find("content").absent()) {
    ++counts_.noted["client-message"];
  }
  if (!uuid.empty()) {
    if (uuid == anchor_) {
      restore_preserved();
    }
    ranges_[uuid] = {begin, log_.items.size()};
  }
}

void TraceReader::claude_user(JsonValue record) {
  const JsonValue content = record.find("message").find("content");
  say(is_set(record, "isMeta") ? Said::kContext : Said::kUser, content);
  if (!empty() && log_.items.back().said == Said::kResult) {
    log_.items.back().rejected |= !record.find("toolDenialKind").absent();
  }
  for (const JsonValue block : elements(content)) {
    for (const JsonValue found : elements(block.find("content"))) {
      if (text_of(found, {"type"}) == "tool_reference") {  // The client adds this to its request.
        add({.said = Said::kContext, .text = "Tool loaded.", .order = kResultOrder});
        return;
      }
    }
  }
}

void TraceReader::claude_assistant(JsonValue record) {
  const JsonValue message = record.find("message");
  const JsonValue content = message.find("content");
  const std::string model = text_of(message, {"model"});
  if (model == "<synthetic>") {  // an API error, or a reply that the client made up and sends
    ++counts_.noted["client-message"];
    train_ = false;
    say(Said::kAnswer, only_text(content) == "No response requested." ? content : JsonValue());
    train_ = true;
    return;
  }
  log_.model = record.find("requestedModel") ? text_of(record, {"requestedModel"}) : model;
  response_ = text_of(message, {"id"});
  wire_inputs_ = record.find("wireToolInputs");
  say(Said::kAnswer, content);
  response_.clear();
  wire_inputs_ = {};
}

void TraceReader::claude_attachment(JsonValue record) {
  const JsonValue attachment = record.find("attachment");
  const std::string type = text_of(attachment, {"type"});
  if (record.find("rendered").is(JsonKind::kArray)) {
    const std::size_t begin = log_.items.size();
    for (const JsonValue message : elements(record.find("rendered"))) {
      say(Said::kContext, message.find("content"));
    }
    const bool is_system = text_of(record, {"renderedRole"}) == "system";
    for (TraceItem& item : std::span(log_.items).subspan(begin)) {
      item.order = is_system ? kSystemOrder : kReminderOrder;
    }
  } else if (type == "prompt_snapshot") {
    claude_snapshot(attachment);
  } else if (type == "deferred_tools_record") {
    declare(attachment.find("entries"), false);
  } else if (type == "queued_command") {  // arrived while the agent was at work
    const bool typed = text_of(attachment, {"commandMode"}) == "prompt";
    say(typed ? Said::kUser : Said::kContext, attachment.find("prompt"));
  } else if (std::ranges::find(kTextAttachments, type) != std::end(kTextAttachments)) {
    const JsonValue content = attachment.find("content");
    say(Said::kContext, content.is(JsonKind::kObject) ? content.find("content") : content);
  } else {
    ++counts_.noted["attachment"];
  }
}

// A snapshot is written twice. Only the second has the tools, and it may follow the first response.
void TraceReader::claude_snapshot(JsonValue snapshot) {
  const TracePrompt& before = log_.prompts.back();
  TracePrompt prompt{.instructions = {text_of(snapshot, {"cliPrefix"}), ""},
                     .has_all_tools = snapshot.find("tools").is(JsonKind::kArray),
                     .has_system_turns = is_set(snapshot, "systemTurns")};
  for (const JsonValue section : elements(snapshot.find("systemPrompt"))) {
    std::string& text = prompt.instructions.back();
    if (section.text() != "__SYSTEM_PROMPT_DYNAMIC_BOUNDARY__" && !section.text().empty()) {
      text += (text.empty() ? "" : "\\n\\n") + std::string(section.text());
    }
  }
  std::ranges::copy_if(before.tools, std::back_inserter(prompt.tools), &DeclaredTool::deferred);
  merge_tools(read_tools(snapshot.find("tools")).tools, prompt.tools);
  if (!before.has_all_tools) {
    log_.prompts.back() = std::move(prompt);
  } else if (prompt.has_all_tools) {
    set_prompt(std::move(prompt));
  }
}

// The client may keep the latest messages, which the log does not repeat.
void TraceReader::claude_compaction(JsonValue record) {
  const JsonValue segment = record.find("compactMetadata").find("preservedSegment");
  const auto head = ranges_.find(text_of(segment, {"headUuid"}));
  const auto tail = ranges_.find(text_of(segment, {"tailUuid"}));
  const bool is_here = head != ranges_.end() && tail != ranges_.end() &&
                       std::ranges::count(std::span(log_.items).subspan(head->second.begin),
                                          Said::kCompaction, &TraceItem::said) == 0;
  preserved_ = is_here ? ItemRange{head->second.begin, tail->second.end} : ItemRange{};
  anchor_ = text_of(segment, {"anchorUuid"});
  add({.said = Said::kCompaction});
  if (!is_here && !segment.absent()) {
    add({.said = Said::kLost});
  }
}

void TraceReader::restore_preserved() {
  const ItemRange from = std::exchange(preserved_, {});
  const std::size_t shift = log_.items.size() - from.begin;
  for (std::size_t i = from.begin; i < from.end; ++i) {
    log_.items.push_back(log_.items[i]);
    log_.items.back().train = false;
  }
  for (auto& [uuid, range] : ranges_) {
    if (from.begin < from.end && range.begin >= from.begin && range.end <= from.end) {
      range = {range.begin + shift, range.end + shift};
    }
  }
}

// A request that continues from before an earlier request replaces it, and all that followed.
void TraceReader::rewind_to(const std::string& uuid) {
  const auto found = ranges_.find(uuid);
  if (found == ranges_.end() || found->second.end >= log_.items.size()) {
    return;
  }
  const auto cut = log_.items.begin() + static_cast<std::ptrdiff_t>(found->second.end);
  const auto requests = std::ranges::count(cut, log_.items.end(), Said::kUser, &TraceItem::said);
  if (requests == 0) {
    return;
  }
  counts_.noted["taken-back"] += static_cast<std::uint64_t>(requests);
  log_.items.erase(cut, log_.items.end());
  preserved_ = {};
  for (auto& [other, range] : ranges_) {
    range = {std::min(range.begin, log_.items.size()), std::min(range.end, log_.items.size())};
  }
}

}  // namespace yeto::data
