// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/json_impl.h"
#include "yeto/config/flag_error.h"

namespace yeto::config {

std::string errors_as_json(const std::vector<FlagError>& errors) {
  Json list = Json::array();
  for (const FlagError& error : errors) {
    Json where = {{"source", error.flag.empty() ? Json() : Json("argv")},
                  {"flag", or_null(error.flag)},
                  {"value", error.flag.empty() ? Json() : Json(error.value)},
                  {"offset", error.length > 0 ? Json(error.offset) : Json()},
                  {"length", error.length > 0 ? Json(error.length) : Json()}};
    if (const std::optional<FilePlace>& at = error.place) {
      where.update(
          {{"source", "config"}, {"file", at->file}, {"line", at->line}, {"column", at->column}});
    }
    list.push_back({{"code", error_name(error.code)},
                    {"what", error.what},
                    {"where", where},
                    {"why", or_null(error.why)},
                    {"why_is_place", error.why_is_place},
                    {"hint", error.hints}});
  }
  const Json out = {{"schema", "yeto.error/1"}, {"errors", list}};
  // Values come from argv and may be no UTF-8; they are shown with replacement characters.
  return out.dump(2, ' ', false, Json::error_handler_t::replace);
}

}  // namespace yeto::config
