// SPDX-License-Identifier: Apache-2.0
// Fields: the members of one JSON object of a row. It finds a field under each name that people
// give it, and remembers which members were read, so that the others can be reported.
// Not thread-safe. Names and values point into the row's JsonTree.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "yeto/data/rows/json_tree.h"
#include "yeto/data/rows/recipe.h"

namespace yeto::data {

// Names separated by spaces. For a field, the standard name comes first and its aliases follow in
// order of preference.
using Names = std::string_view;

namespace field {
inline constexpr Names kMessages = "messages conversation contents";
inline constexpr Names kConversations = "conversations";
inline constexpr Names kSystem = "system system_prompt system_message system_instruction";
inline constexpr Names kInstruction =
    "instruction question query prompt problem user human user_prompt user_input user_query "
    "user_message";
inline constexpr Names kInput = "input inputs context";
inline constexpr Names kOutput =
    "output response completion solution generated_solution answer target targets outputs "
    "assistant reply";
inline constexpr Names kReasoning =
    "reasoning_content reasoning thinking thought chain_of_thought cot complex_cot";
inline constexpr Names kCalls = "tool_calls tool_call function_calls function_call";
inline constexpr Names kCalledTool = "tool_name function_name tool function";
inline constexpr Names kArguments = "arguments parameters args params tool_args tool_input";
inline constexpr Names kHistory = "history";
inline constexpr Names kPrompt = "prompt";
inline constexpr Names kCompletion = "completion";
inline constexpr Names kText = "text";
inline constexpr Names kInputIds = "input_ids token_ids";
inline constexpr Names kTemplateArgs = "chat_template_kwargs template_args";
inline constexpr Names kChosen =
    "chosen chosen_response chosen_messages chosen_answer response_chosen preferred_output";
inline constexpr Names kRejected =
    "rejected rejected_response rejected_messages rejected_answer response_rejected "
    "non_preferred_output";
// ms-swift's names, beside which the chosen answer is the row's own.
inline constexpr Names kOwnRejected = "rejected_response rejected_messages";
inline constexpr Names kLabel = "kto_tag label";
}  // namespace field

// Removes the first name from `names` and returns it.
std::string_view next_name(Names& names);
bool has_name(Names names, std::string_view name);
// The name in lower case, without white space, underscores and hyphens.
std::string folded_name(std::string_view canonical);

std::string_view trimmed_spaces(std::string_view text);
// "`a`, `b`", for messages. Of many names, it has only the first.
std::string quoted_names(const std::vector<std::string>& names);

// True or false, 1 or 0, also as text; nothing for any other value.
std::optional<bool> boolean_of(JsonValue value);

// The names that columns with content usually have, and the columns of --data-columns.
std::vector<std::string> known_columns(const RowsRecipe& recipe);

enum class Level : std::uint8_t { kRow, kMessage, kNested };

// How a member's name matches a field, from the weakest to the strongest evidence.
enum class NameMatch : std::uint8_t { kNone, kAlias, kExact, kMapped };

struct Field {
  std::string_view name;  // As written; the standard name if the field is missing.
  JsonValue value;
  NameMatch match = NameMatch::kNone;
  Level level = Level::kRow;
};

class Fields {
 public:
  struct Member {
    std::string_view name;
    std::string folded;  // Of the field that --data-columns maps it to, if it is mapped.
    JsonValue value;
    bool mapped = false;
    bool ignored = false;  // By --data-columns ignore=NAME.
    bool used = false;
  };

  // A value that is not an object has no members.
  Fields(JsonValue object, Level level, const RowsRecipe& recipe);

  // The best match among the members that are not used yet, even if its value is null.
  Field find(Names names) const;
  // Finds a field and marks it as used.
  Field take(Names names);
  // `object` is the one that these are the fields of.
  void map_column(const ColumnMapping& mapping, JsonValue object);

  const std::vector<Member>& members() const { return members_; }

 private:
  // The index of the best match, and how it matches.
  std::pair<std::size_t, NameMatch> search(Names names) const;

  std::vector<Member> members_;
  std::size_t unused_ = 0;
  Level level_;
};

}  // namespace yeto::data
