// SPDX-License-Identifier: Apache-2.0
// Tells from one record which agent wrote a log. The functions are pure.
#pragma once

#include <string>
#include <string_view>

#include "yeto/base/result.h"
#include "yeto/data/rows/json_tree.h"

namespace yeto::data {

inline constexpr std::string_view kCodexLog = "Codex";
inline constexpr std::string_view kClaudeCodeLog = "Claude Code";
inline constexpr std::string_view kAtifLog = "ATIF";

// Which of the formats above, that `yeto codex-traces` reads, the record shows. Empty if none.
std::string_view log_format_of(JsonValue record);

// kData, with the agent's name and the way to convert its log, if another agent wrote the record.
Status refuse_other_log(JsonValue record, const std::string& file);

}  // namespace yeto::data
