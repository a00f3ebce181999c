// SPDX-License-Identifier: Apache-2.0
// What a slot may say, beyond the grammar: counts, what each cloud has, and options. Internal to
// this room; pure functions.
#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "yeto/fleet/spec/gpu.h"

namespace yeto::fleet {

// Something wrong in the text, without the text.
struct Complaint {
  ErrorCode code = ErrorCode::kGpuSyntax;
  Span at = {};
  std::string what = {};  // without "--gpu: "
  std::string why = {};
  std::string hint = {};
};

FlagError flag_error_of(const Complaint& complaint, std::string_view value);

// The card of that name, or why there is none.
std::optional<Complaint> unknown_card(std::string_view name, Span at);
// The first rule that a choice breaks.
std::optional<Complaint> broken_rule(const Slot& slot);

// On the user's own machines, a GPU model that the table lacks is an unlisted CUDA GPU.
std::string gpu_type_on(std::string_view cloud, const std::string& name);

}  // namespace yeto::fleet
