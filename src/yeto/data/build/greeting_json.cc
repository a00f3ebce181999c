// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/data/build/greeting.h"

namespace yeto::data {
namespace {

using Json = nlohmann::json;

ErrorCode code_of(std::string_view name) {
#define YETO_ERROR(id, text, exit_code, meaning) \
  if (name == (text)) {                          \
    return ErrorCode::id;                        \
  }
#include "yeto/base/errors.def"
#undef YETO_ERROR
  return ErrorCode::kInternal;
}

// Fields of one object; a missing or ill-typed one is remembered and read as nothing.
class Fields {
 public:
  explicit Fields(const Json& json) : json_(json) {}
  std::string text(const char* key) {
    const Json value = json_.value(key, Json());
    good_ = good_ && (value.is_string() || value.is_null());
    return value.is_string() ? value.get<std::string>() : std::string();
  }
  std::uint32_t number(const Json& value) {
    const auto whole = whole_number<std::uint32_t>(value);
    good_ = good_ && whole.has_value();
    return whole.value_or(0);
  }
  const Json& list(const char* key) {
    static const Json empty = Json::array();
    const auto found = json_.find(key);
    good_ = good_ && found != json_.end() && found->is_array();
    return good_ ? *found : empty;
  }
  Json get(const char* key) const { return json_.value(key, Json()); }
  bool good() const { return good_; }

 private:
  const Json& json_;
  bool good_ = true;
};

tl::unexpected<Error> refusal(const Json& error) {
  const auto text = [&](const char* key) {
    const Json value = error.is_object() ? error.value(key, Json()) : Json();
    return value.is_string() ? value.get<std::string>() : std::string();
  };
  return fail(code_of(text("code")), text("what"), text("where"), text("hint"));
}

}  // namespace

Result<Greeting> parse_greeting(std::string_view text) {
  const Json json = Json::parse(text, nullptr, false);
  if (json.is_object() && json.contains("error")) {
    return refusal(json["error"]);
  }
  if (json.is_object()) {
    Greeting out;
    Fields fields(json);
    out.vocabulary = fields.number(fields.get("vocabulary"));
    out.tokenizer_sha256 = fields.text("tokenizer_sha256");
    out.template_sha256 = fields.text("template_sha256");
    out.method = fields.text("method");
    out.inference_flag = fields.text("inference_flag");
    out.folder = fields.text("folder");
    out.renderer = fields.number(fields.get("renderer"));
    if (const Json begin = fields.get("begin_id"); !begin.is_null()) {
      out.begin_id = fields.number(begin);
    }
    for (const Json& id : fields.list("stop_ids")) {
      out.stop_ids.push_back(fields.number(id));
    }
    for (const Json& one : fields.list("self_test")) {
      Fields test(one);
      const bool whole = one.is_object();
      out.self_test.push_back({whole ? test.text("name") : "",
                               whole && one.value("ok", Json()) == true,
                               whole ? test.text("text") : ""});
    }
    const Json versions = fields.get("versions");
    out.versions = versions.dump(-1, ' ', false, Json::error_handler_t::replace);
    if (fields.good() && versions.is_object() && out.vocabulary > 0 &&
        !out.tokenizer_sha256.empty()) {
      return out;
    }
  }
  return fail(ErrorCode::kProtocol, "a tokenizer worker sent an invalid startup message",
              std::string(text.substr(0, 200)),
              "check that the yeto Python package and this executable have the same version");
}

std::string settings_for_more(const std::string& settings, const Greeting& greeting) {
  Json json = Json::parse(settings, nullptr, false);
  if (!json.is_object() || greeting.folder.empty()) {
    return settings;
  }
  json["model"] = greeting.folder;
  return json.dump(-1, ' ', false, Json::error_handler_t::replace);
}

}  // namespace yeto::data
