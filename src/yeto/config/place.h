// SPDX-License-Identifier: Apache-2.0
// The one spelling of an output or a store, which the parser gives to every command. Pure.
#pragma once

#include <string>
#include <string_view>

#include "yeto/base/result.h"

namespace yeto::config {

// A folder's path, a repository of the Hub, or a bucket's URL with its scheme in lower case. A
// file:// URL gives its path. kConfig for what looks like a URL, but cannot take a result.
Result<std::string> normalize_output(std::string_view text);

// The same for the value of any flag, by the flag's name. A store keeps its file:// URL, which says
// that every machine has that folder. Values that are no places stay as they are.
Result<std::string> normalize_place(std::string_view flag, std::string_view text);

}  // namespace yeto::config
