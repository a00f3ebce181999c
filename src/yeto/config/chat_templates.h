// SPDX-License-Identifier: Apache-2.0
// The values of --chat-template: a file, Jinja text, or a name. A name becomes Jinja only in
// python/yeto/text/_template_flags.py, because that depends on the tokenizer.
#pragma once

#include <string>
#include <string_view>

#include "yeto/base/result.h"

namespace yeto::config {

// `conventions` is the value of --conventions, or empty.
bool is_template_name(std::string_view name, std::string_view conventions);

// True for a name or Jinja text, unless a file has that name.
bool is_inline_template(const std::string& value, std::string_view conventions);

// The text of the file, or else `value` itself. kData if it is none of the three.
Result<std::string> read_template_flag(const std::string& value, std::string_view conventions);

}  // namespace yeto::config
