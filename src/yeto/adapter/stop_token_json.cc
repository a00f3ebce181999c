// SPDX-License-Identifier: Apache-2.0
#include <utility>

#include "yeto/adapter/json_edit.h"
#include "yeto/adapter/model_config.h"
#include "yeto/adapter/stop_token.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/json_text.h"
#include "yeto/base/non_finite_json.h"

namespace yeto::adapter {
namespace {

namespace fs = std::filesystem;

constexpr const char* kStopIds = "eos_token_id";

// Null if there is no such file. The vocabulary of a tokenizer.json is large and is left out.
Result<Json> read_settings(const fs::path& path) {
  const Result<std::string> text = read_json_text(path);
  if (!text && text.error().code == ErrorCode::kNotFound) {
    return Json();
  }
  YETO_TRY(text);
  const auto keep = [](int depth, Json::parse_event_t event, const Json& parsed) {
    return depth != 1 || event != Json::parse_event_t::key || parsed != Json("model");
  };
  Json json = try_parse_json(quote_non_finite(*text), keep);
  if (!json.is_object()) {
    return fail(ErrorCode::kModel, strf("{} is not a JSON object", path.filename().string()),
                path.string(), "download or save the file again");
  }
  return json;
}

// Empty if the folder names none.
std::string end_token_of(const fs::path& folder) {
  const Json token =
      member(read_settings(folder / "tokenizer_config.json").value_or(Json()), "eos_token");
  const Json text = token.is_object() ? member(token, "content") : token;
  return text.is_string() ? text.get<std::string>() : "";
}

// Null if the token is not among the added ones.
Result<Json> id_of_token(const fs::path& folder, const std::string& token) {
  YETO_ASSIGN(const Json tokenizer, read_settings(folder / "tokenizer.json"));
  for (const Json& added : member(tokenizer, "added_tokens")) {
    if (member(added, "content") == Json(token)) {
      return member(added, "id");
    }
  }
  YETO_ASSIGN(const Json added, read_settings(folder / "added_tokens.json"));
  return member(added, token.c_str());
}

// Without the file, Transformers takes the token ids from config.json.
Result<Json> base_generation(const fs::path& base) {
  YETO_ASSIGN(Json generation, read_settings(base / kGenerationConfigName));
  if (generation.is_null()) {
    YETO_ASSIGN(const Json model, read_settings(base / "config.json"));
    generation = Json::object();
    for (const Json& part : {member(model, "text_config"), model}) {
      for (const char* key : {"bos_token_id", kStopIds, "pad_token_id"}) {
        if (!member(part, key).is_null()) {
          generation[key] = part[key];
        }
      }
    }
  }
  return generation;
}

Result<Generation> add_stop_token(const fs::path& adapter, const fs::path& base,
                                  const std::string& token) {
  YETO_ASSIGN(const Json id, id_of_token(adapter, token));
  if (id.is_null()) {
    return Generation{
        "", strf("the id of the adapter's end token {} is unknown; add it to {} in {}", token,
                 kStopIds, kGenerationConfigName)};
  }
  YETO_ASSIGN(Json generation, base_generation(base));
  Json ids = Json::array({id});
  for (const Json& other : member(generation, kStopIds)) {  // A number, or a list of them.
    if (other == id) {
      return Generation{};
    }
    ids.push_back(other);
  }
  generation[kStopIds] = std::move(ids);
  generation.erase("_from_model_config");  // Transformers would rebuild such a file's values.
  return Generation{json_document(generation),
                    strf("the adapter's end token {} (id {}) was added to {} in {}", token,
                         id.dump(), kStopIds, kGenerationConfigName)};
}

}  // namespace

Result<Generation> choose_generation(const fs::path& adapter, const fs::path& base) {
  YETO_ASSIGN(const Json own, read_settings(adapter / kGenerationConfigName));
  if (!own.is_null()) {
    YETO_ASSIGN(const std::string text, read_text_file(adapter / kGenerationConfigName));
    return Generation{quote_non_finite(text), ""};
  }
  const std::string token = end_token_of(adapter);
  if (!token.empty() && token != end_token_of(base)) {
    return add_stop_token(adapter, base, token);
  }
  const std::string chat = read_chat_template(adapter);
  if (chat.empty() || !read_chat_template(base).empty() || chat.find("eos_token") != chat.npos ||
      chat.find(token) != chat.npos) {
    return Generation{};
  }
  return Generation{"", strf("the adapter's chat template does not use the model's end token {}; "
                             "if generation does not stop, add the token that ends a turn to {} "
                             "in {}",
                             token, kStopIds, kGenerationConfigName)};
}

}  // namespace yeto::adapter
