// SPDX-License-Identifier: Apache-2.0
// Normaliser: turns one parsed row of any format into a NormalRow, or says which rule it breaks.
// All texts in here are canonical JSON text without quotes (json_tree.h), so they are compared,
// joined and written without being decoded. Not thread-safe. Internal to this room.
#pragma once

#include <array>
#include <cstdint>
#include <deque>
#include <filesystem>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "yeto/data/rows/fields.h"
#include "yeto/data/rows/json_tree.h"
#include "yeto/data/rows/recipe.h"
#include "yeto/data/rows/row.h"
#include "yeto/data/rows/rule_report.h"
#include "yeto/data/rows/sources.h"
#include "yeto/data/rows/unclear_rows.h"

namespace yeto::data {

// What starts a turn in the transcripts of Anthropic's hh-rlhf.
inline constexpr std::string_view kHumanTurn = "\n\nHuman:", kAssistantTurn = "\n\nAssistant:";

enum class Role { kSystem, kDeveloper, kUser, kAssistant, kTool };
std::string_view role_name(Role role);

// A JSON object in two orders: as its writer had it, for templates, and sorted, for comparing.
struct TwoOrders {
  std::string written;
  std::string sorted;
};

struct ToolCall {
  std::string_view id;
  std::string_view name;
  TwoOrders arguments;
};

struct Message {
  Role role = Role::kUser;
  std::string_view content;
  std::string_view reasoning;
  std::string_view name;
  std::string_view tool_call_id;
  std::vector<ToolCall> calls;
  std::optional<bool> train;
};

struct Conversation {
  std::vector<Message> messages;
  TwoOrders tools;          // lists; empty: none
  TwoOrders template_args;  // Objects; empty if the row has none.
};

struct Refusal {
  Rule rule = Rule::kSchema;
  std::string text;
};

// What a row became. Without a refusal `row` is whole but for its place.
struct Normalised {
  NormalRow row;
  std::optional<Refusal> refusal;
  std::vector<UnusedField> unused;  // Without their place.
  UnclearRow unclear;
};

class Normaliser {
 public:
  explicit Normaliser(const RowsRecipe& recipe) : recipe_(recipe) {}
  // `row` is an object; the format is not kAuto.
  Normalised run(JsonValue row, RowFormat format);
  // For RL: the messages of a prompt with the row's images in them. No JSON if it has none.
  Normalised prompt_images(JsonValue row, const Field& prompt);
  // For `yeto generate`: the row up to its last answer, which is empty and need not be there. The
  // recipe must have `keep_empty`. Adds the columns that it reads to `used`.
  Normalised ask(JsonValue row, RowFormat format, std::vector<std::string>& used);
  // Says where the following rows come from, because they name images relative to their file.
  void read_from(const Source& source, std::uint32_t file) {
    source_ = &source;
    file_ = file;
  }
  // kData if no row so far had a column that --data-columns maps, which is a typing error.
  Status check_columns() const;

 private:
  // A member that nothing read.
  struct Leftover {
    std::string path;
    std::string_view name;
    JsonValue value;
    Level level = Level::kRow;
  };

  struct NamedText {
    std::string_view name;  // Of its field.
    std::string_view text;
  };
  using PairFields = std::array<Field, 2>;  // The chosen answer, and the rejected one.

  void reset();
  // Each returns false after refuse().
  bool refuse(Rule rule, std::string text);
  bool refuse_type(const Field& found, std::string_view wanted);
  bool format(Fields& row, RowFormat format);
  bool conversation(Fields& row, RowFormat format);
  bool system(Fields& row, bool always);
  bool alpaca(Fields& row);
  static std::array<Field, 2> question_fields(Fields& row);
  bool question(Fields& row, const std::array<Field, 2>& parts);
  bool history(const Field& found);
  bool prompt_completion(Fields& row);
  bool gets_template() const { return source_ != nullptr && source_->prompt_format.is_chat; }
  bool finish_question(Fields& row, std::string_view prompt, std::string_view answer);
  bool finish_completion(const NamedText& prompt, const NamedText& answer);
  bool continued_chat(Fields& row, const Field& prompt, const Field& completion);
  bool text(Fields& row);
  bool open_row(Fields& row, RowFormat format);
  bool open_conversation(Fields& row, const Field& found, RowFormat format);
  bool open_question(Fields& row, const std::array<Field, 2>& parts);
  bool chat_options(Fields& row);
  bool template_args(Fields& row);

  // A mark is the text that stands for an image in a message.
  bool image(JsonValue reference, std::string& mark);
  bool media(Fields& from, std::vector<std::string>& marks);
  bool media_part(Fields& from, std::string_view type, JsonValue object, Message& message);
  void open_image_places(std::span<Message> messages, std::size_t images);
  bool place_images(std::span<Message> messages, const std::vector<std::string>& marks);
  void note_missing_question(const Message& question);
  bool read_image_tags(Message& message);
  bool check_message_placeholders(std::span<const Message> messages);
  bool check_row_placeholders(JsonValue written, const NormalRow& row);
  void note_once(Rule rule, std::string text);
  void attach_images(NormalRow& row) const;

  bool preference(Fields& row, RowFormat format);
  bool labelled(Fields& row, RowFormat format);
  bool pair(Fields& row, RowFormat format);
  bool text_pair(Fields& row, const PairFields& answers);
  bool chat_pair(Fields& row, const PairFields& answers);
  bool pair_side(Fields& row, const Field& answer, std::size_t& context,
                 bool replaces_tool_calls = false);
  bool is_request(JsonValue value);
  bool request(const Field& found);
  bool has_transcript_prompt(const Fields& row) const;
  bool has_messages(JsonValue value);
  void add_transcript(std::string_view text);
  void add_transcript_prompt(std::string_view text);
  bool pair_prompt(Fields& row, bool lists_only);
  bool both_sides(const PairFields& answers, const std::function<bool(std::size_t)>& finish);

  bool tokens(Fields& row);
  bool token_list(const Field& found, JsonValue& list);
  bool token_weights(Fields& row);
  bool token_mask(const Field& found, std::vector<bool>& mask);
  bool token_masks(Fields& row);
  bool known_tokenizer(Fields& row);

  bool messages(const Field& found, RowFormat format);
  bool message(JsonValue object, RowFormat format);
  bool role(const Field& found, Message& message);
  bool content(const Field& found, Message& message);
  bool part(JsonValue object, Message& message);
  bool tool_result(Fields& part);
  bool reasoning(Fields& from, Message& message);
  bool train_switch(Fields& from, Message& message);

  bool calls(JsonValue list, Message& message);
  bool call(JsonValue value, Message& message);
  bool called_function(JsonValue value, Message& message);
  bool column_calls(Fields& row, Names column, Message& message);
  bool arguments(JsonValue value, TwoOrders& out);
  bool tools(const Field& found);
  bool tool(JsonValue entry, std::string& out);

  bool read_call_tags();
  bool tagged_tools(Message& system, bool has_results);
  bool tagged_calls(Message& answer);
  bool tagged_results(const Message& message, const std::vector<ToolCall>& made);
  // The value in a plain text of JSON, or of a Python literal. Missing if it is neither.
  JsonValue parsed_literal(std::string_view text);
  // The value's JSON as the canonical text of a string.
  std::string_view json_text(JsonValue value);

  bool optional_text(const Field& found, std::string_view& out);
  // A string, or a number or boolean as it was written.
  static std::optional<std::string_view> scalar_text(JsonValue value);
  // The value itself, or the JSON in it if it is a string. Missing if that string is not JSON.
  JsonValue parsed(JsonValue value);
  // For cells of a table: a blank string is missing, and one that holds JSON is parsed.
  JsonValue cell(JsonValue value);
  bool is_one_message(JsonValue value);
  bool is_message_list(JsonValue value);
  void add(Role role, std::string_view content);
  void append(Message message, bool continues, std::size_t first);

  Fields open(JsonValue object, Level level);
  // As scalar_text(), but an object or a list of objects gives its JSON text, with a note.
  std::optional<std::string_view> answer_text(const Field& found);
  // Keeps the members that were not used. `path` stands before their names in the report.
  void close(const Fields& fields, std::string_view path);
  bool repeats_content(const Leftover& leftover) const;
  void read_session(Fields& fields);
  void add_system_prompt(NormalRow& row) const;
  RowShape shape_of(const Fields& row, RowFormat format);
  void report_unused(const Fields& row, RowShape shape);

  bool finish_chat();
  bool trained_turns();
  void cut_tail();
  std::string odd_order() const;

  // "message 3" for the message being read.
  std::string here() const;
  std::string_view keep(std::string text) { return made_.emplace_back(std::move(text)); }

  const RowsRecipe& recipe_;
  Conversation chat_;
  std::string_view completion_;   // Of a row that stays plain text.
  std::deque<std::string> made_;  // texts that stand nowhere in the row
  std::deque<JsonTree> trees_;    // JSON that was inside strings.
  std::string path_;              // Of the messages being read, such as "messages[].".
  std::vector<Leftover> leftovers_;
  std::set<std::string> mapped_;  // Folded names of fields.
  const Source* source_ = nullptr;
  std::uint32_t file_ = 0;
  std::vector<std::string> listed_images_;     // The marks of the row's `images`.
  std::map<std::string, std::string> images_;  // Where each image is, as JSON, by its digest.
  std::uint64_t image_bytes_ = 0;
  const Source* source_with_questions_ = nullptr;  // The last one that asked about an image.
  Normalised out_;
};

// The canonical text of what a row came to, and the one that templates get.
TwoOrders chat_text(const Conversation& chat);
// The chat without its last assistant message.
std::string prompt_text(const Conversation& chat);

}  // namespace yeto::data
