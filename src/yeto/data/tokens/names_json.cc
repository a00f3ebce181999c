// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/json_impl.h"
#include "yeto/data/tokens/cache_names.h"

namespace yeto::data {

std::optional<std::string> file_name(std::string_view names, std::uint32_t source,
                                     std::uint32_t file) {
  const auto json = try_parse_json(names);
  const auto at = [](const Json& list, std::uint32_t index) -> const Json* {
    return list.is_array() && index < list.size() ? &list[index] : nullptr;
  };
  const Json* entry = at(member(json, "sources"), source);
  const Json* name = entry != nullptr ? at(member(*entry, "files"), file) : nullptr;
  return name != nullptr && name->is_string() ? std::optional(name->get<std::string>())
                                              : std::nullopt;
}

}  // namespace yeto::data
