// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/json_impl.h"
#include "yeto/data/tokens/cache_names.h"

namespace yeto::data {

std::optional<std::string> file_name(std::string_view names, std::uint32_t source,
                                     std::uint32_t file) {
  const auto json = try_parse_json(names);
  const auto at = [](const Json* list, std::uint32_t index) -> const Json* {
    return list != nullptr && list->is_array() && index < list->size() ? &(*list)[index] : nullptr;
  };
  const auto member = [](const Json* object, const char* key) -> const Json* {
    return object != nullptr && object->is_object() && object->contains(key) ? &(*object)[key]
                                                                             : nullptr;
  };
  const Json* name = at(member(at(member(&json, "sources"), source), "files"), file);
  return name != nullptr && name->is_string() ? std::optional(name->get<std::string>())
                                              : std::nullopt;
}

}  // namespace yeto::data
