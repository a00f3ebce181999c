// SPDX-License-Identifier: Apache-2.0
#include <array>

#include "yeto/adapter/json_edit.h"
#include "yeto/adapter/model_config.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/json_text.h"
#include "yeto/base/non_finite_json.h"

namespace yeto::adapter {
namespace {

constexpr const char* kName = "config.json";
constexpr const char* kTied = "tie_word_embeddings";
constexpr const char* kVocabulary = "vocab_size";
constexpr const char* kQuantised = "quantization_config";
constexpr const char* kTextPart = "text_config";  // of a model that also sees or hears
constexpr std::array<const char*, 2> kDtypes = {"dtype", "torch_dtype"};  // since and before 4.56

const char* torch_name(DType dtype) {
  return dtype == DType::kBf16 ? "bfloat16" : dtype == DType::kF16 ? "float16" : "float32";
}

std::optional<DType> dtype_of(const Json& config) {
  for (const char* key : kDtypes) {
    for (const DType dtype : {DType::kF32, DType::kBf16, DType::kF16}) {
      if (config.value(key, Json()) == Json(torch_name(dtype))) {
        return dtype;
      }
    }
  }
  return std::nullopt;
}

// Where the key stands: in the text part if the model has one that says it.
template <class AnyJson>
AnyJson* part_with(AnyJson& config, const char* key) {
  const auto text = config.find(kTextPart);
  if (text != config.end() && text->is_object() && text->contains(key)) {
    return &*text;
  }
  return config.contains(key) ? &config : nullptr;
}

void set_dtype(Json& config, DType dtype) {
  for (const char* key : kDtypes) {
    if (config.contains(key)) {
      config[key] = torch_name(dtype);
    }
  }
}

// Transformers 4 ignores "rope_parameters", and would silently use its defaults.
void add_old_rope_keys(Json& config) {
  const auto copy = [&](const Json& from, const char* key, const char* old_key) {
    if (from.contains(key)) {
      config.emplace(old_key, from[key]);
    }
  };
  const std::string type = text_in(config, "model_type");
  Json rope = member(config, "rope_parameters");
  if (type.starts_with("gemma3")) {
    copy(member(rope, "sliding_attention"), "rope_theta", "rope_local_base_freq");
    rope = Json(member(rope, "full_attention"));
  }
  if (!rope.contains("rope_theta")) {
    return;
  }
  const bool is_neox = type == "gpt_neox";
  copy(rope, "rope_theta", is_neox ? "rotary_emb_base" : "rope_theta");
  copy(rope, "partial_rotary_factor", is_neox ? "rotary_pct" : "partial_rotary_factor");
  if (text_in(rope, "rope_type") != "default" || rope.contains("mrope_section")) {
    config.emplace("rope_scaling", rope);
  }
}

}  // namespace

Result<ModelConfig> read_model_config(const std::filesystem::path& folder) {
  const std::string where = (folder / kName).string();
  ModelConfig out;
  Result<std::string> text = read_json_text(where);
  if (!text && text.error().code == ErrorCode::kConfig) {
    return fail(text.error());
  }
  if (!text) {
    return fail(ErrorCode::kModel, strf("the model's {} cannot be read", kName), where,
                "pass a model folder in Hugging Face Transformers format");
  }
  out.text = quote_non_finite(*text);
  const Json config = try_parse_json(out.text);
  if (!config.is_object()) {
    return fail(ErrorCode::kModel, strf("the model's {} is not a JSON object", kName), where);
  }
  const Json type = config.value("model_type", Json());
  out.type = type.is_string() ? type.get<std::string>() : "";
  out.dtype = dtype_of(config);
  if (const Json* part = part_with(config, kTied); part != nullptr && (*part)[kTied].is_boolean()) {
    out.tied = (*part)[kTied].get<bool>();
  }
  return out;
}

std::string read_chat_template(const std::filesystem::path& folder) {
  if (const Result<std::string> text = read_text_file(folder / kChatTemplateName)) {
    return *text;
  }
  const Json config = try_parse_json(
      quote_non_finite(read_text_file(folder / "tokenizer_config.json").value_or("")));
  const Json all = member(config, "chat_template");
  Json one = all;
  for (const Json& entry : all) {
    if (member(entry, "name") == Json("default")) {
      one = member(entry, "template");
    }
  }
  return one.is_string() ? one.get<std::string>() : "";
}

std::string repaired_config(const ModelConfig& trained, const ModelConfig& base) {
  Json json = parse_json(trained.text);
  Json original = parse_json(base.text);
  const bool is_base_known = trained.text != base.text && trained.type == base.type;
  Json* part = part_with(json, "rope_parameters");
  if (part != nullptr && !(is_base_known && part_with(original, "rope_parameters") != nullptr)) {
    add_old_rope_keys(*part);
  }
  if (!is_base_known) {
    return edit_json(trained.text, json_document(json));
  }
  json.erase("transformers_version");
  original.update(json, /*merge_objects=*/true);
  return edit_json(base.text, json_document(original));
}

std::string changed_config(const ModelConfig& config, const ConfigChanges& changes) {
  Json json = parse_json(config.text);
  if (!json.contains(kDtypes[0]) && !json.contains(kDtypes[1])) {
    json[kDtypes[0]] = nullptr;
  }
  if (changes.tied) {
    json[kTied] = *changes.tied;
  }
  if (changes.vocabulary) {
    Json* part = part_with(json, kVocabulary);
    (part == nullptr ? json : *part)[kVocabulary] = *changes.vocabulary;
  }
  json.erase(kQuantised);
  set_dtype(json, changes.dtype);
  for (Json& part : json) {
    if (part.is_object()) {
      part.erase(kQuantised);
      set_dtype(part, changes.dtype);
      if (changes.tied && part.contains(kTied)) {
        part[kTied] = *changes.tied;
      }
    }
  }
  return unquote_non_finite(edit_json(config.text, json_document(json)));
}

}  // namespace yeto::adapter
