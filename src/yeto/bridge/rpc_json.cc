// SPDX-License-Identifier: Apache-2.0
#include <optional>

#include "yeto/base/json_impl.h"
#include "yeto/bridge/rpc.h"

namespace yeto::bridge {
namespace {

std::optional<ErrorCode> code_of(std::string_view name) {
#define YETO_ERROR(id, text, exit_code, meaning) \
  if (name == (text)) {                          \
    return ErrorCode::id;                        \
  }
#include "yeto/base/errors.def"
#undef YETO_ERROR
  return std::nullopt;
}

tl::unexpected<Error> no_reply(std::string_view line) {
  return fail(ErrorCode::kProtocol, "the Python helper process sent an invalid response",
              std::string(line.substr(0, 200)));
}

}  // namespace

Result<std::string> request_line(std::uint64_t id, std::string_view method,
                                 std::string_view params) {
  Json json = try_parse_json(params);
  if (!json.is_object()) {
    return fail(ErrorCode::kInternal, "the parameters of a call are not a JSON object",
                std::string(method));
  }
  const Json out{{"jsonrpc", "2.0"}, {"id", id}, {"method", method}, {"params", std::move(json)}};
  return compact_json(out);
}

Result<std::string> parse_reply(std::string_view line, std::uint64_t id) {
  const Json json = try_parse_json(line);
  if (!json.is_object() || json.value("jsonrpc", Json()) != "2.0" ||
      json.value("id", Json()) != id) {
    return no_reply(line);
  }
  if (json.contains("error")) {
    const Json& error = json["error"];
    const Json data = error.is_object() ? error.value("data", Json()) : Json();
    return fail(code_of(text_in(data, "error")).value_or(ErrorCode::kInternal),
                text_in(error, "message"), text_in(data, "where"), text_in(data, "hint"));
  }
  if (!json.contains("result") || !json["result"].is_object()) {
    return no_reply(line);
  }
  return json["result"].dump();
}

}  // namespace yeto::bridge
