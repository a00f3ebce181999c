// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/json_impl.h"
#include "yeto/data/build/greeting.h"

namespace yeto::data {
namespace {

ErrorCode worker_error_code(std::string_view name) {
#define YETO_ERROR(id, text, exit_code, meaning) \
  if (name == (text)) {                          \
    return ErrorCode::id;                        \
  }
#include "yeto/base/errors.def"
#undef YETO_ERROR
  return ErrorCode::kInternal;
}

// Throws Json::exception for a field that is missing or has the wrong type.
Greeting read_greeting(const Json& json) {
  const auto text = [&](const char* key) {
    return json.value(key, Json()).is_null() ? std::string() : json.at(key).get<std::string>();
  };
  Greeting out;
  out.vocabulary = json.at("vocabulary").get<std::uint32_t>();
  out.context = json.value("context", 0U);
  out.tokenizer_sha256 = text("tokenizer_sha256");
  out.template_sha256 = text("template_sha256");
  out.tool_template_sha256 = text("tool_template_sha256");
  out.method = text("method");
  out.needs_fit = json.value("needs_fit", false);
  out.image_refusal = json.value("image_refusal", "only text is supported");
  out.processor_sha256 = text("processor_sha256");
  if (const Json model = json.value("chat_model", Json()); model.is_object()) {
    out.chat_model = {model.at("refusal").get<std::string>(),
                      model.at("markers").get<std::vector<std::string>>()};
  }
  out.folder = text("folder");
  out.renderer = json.at("renderer").get<std::uint32_t>();
  if (const Json begin = json.value("begin_id", Json()); !begin.is_null()) {
    out.begin_id = begin.get<std::uint32_t>();
  }
  out.stop_ids = json.at("stop_ids").get<std::vector<std::uint32_t>>();
  out.end_ids = json.value("end_ids", out.stop_ids);
  for (const Json& test : json.at("self_test").get_ref<const Json::array_t&>()) {
    const bool ok = test.is_object() && test.value("ok", Json()) == true;
    out.self_test.push_back({text_in(test, "name"), ok, text_in(test, "text")});
  }
  out.versions = canonical_json(json.at("versions"));
  return out;
}

}  // namespace

Result<Greeting> parse_greeting(std::string_view text) {
  const Json json = try_parse_json(text);
  if (json.contains("error")) {
    const Json& error = json["error"];
    return fail(worker_error_code(text_in(error, "code")), text_in(error, "what"),
                text_in(error, "where"), text_in(error, "hint"));
  }
  const auto invalid =
      fail(ErrorCode::kProtocol, "a tokenizer worker sent an invalid startup message",
           std::string(text.substr(0, 200)),
           "check that the yeto Python package and this executable have the same version");
  try {
    Greeting out = read_greeting(json);
    if (json["versions"].is_object() && out.vocabulary > 0 && !out.tokenizer_sha256.empty()) {
      return out;
    }
    return invalid;
  } catch (const Json::exception&) {
    return invalid;
  }
}

std::string settings_for_more(const std::string& settings, const Greeting& greeting) {
  Json json = try_parse_json(settings);
  if (!json.is_object() || greeting.folder.empty()) {
    return settings;
  }
  json["model"] = greeting.folder;
  return canonical_json(json);
}

}  // namespace yeto::data
