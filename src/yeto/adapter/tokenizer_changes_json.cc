// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <cstdint>
#include <utility>
#include <vector>

#include "yeto/adapter/json_edit.h"
#include "yeto/adapter/text_files.h"
#include "yeto/base/json_impl.h"

namespace yeto::adapter {
namespace {

constexpr const char* kTokenizerJson = "tokenizer.json";
constexpr const char* kSentencePiece = "tokenizer.model";
constexpr const char* kSpecialTokens = "special_tokens_map.json";
constexpr const char* kAddedTokens = "added_tokens.json";
constexpr const char* kTokensById = "added_tokens_decoder";
constexpr const char* kAdditionalTokens = "additional_special_tokens";
constexpr const char* kExtraTokens = "extra_special_tokens";
constexpr const char* kClassKey = "tokenizer_class";
// The class that takes tokenizer.json as it is, and the name under which Transformers 5 saves it.
constexpr const char* kPlainClass = "PreTrainedTokenizerFast";
constexpr const char* kPlainClassOf5 = "TokenizersBackend";

// tokenizer.json has up to 35 MB, so only single parts of it are parsed.
Json tokenizer_part(const TextFiles& files, const char* key) {
  const std::string_view text = member_text(files.text(kTokenizerJson), key);
  return text.empty() ? Json() : parse_json(text);
}

void set_tokenizer_part(TextFiles& files, const char* key, const Json& value) {
  if (files.has(kTokenizerJson) && tokenizer_part(files, key) != value) {
    std::string& text = files.texts[kTokenizerJson];
    text = with_member(std::move(text), key, value.dump());
  }
}

std::string token_content(const Json& token) {
  return token.is_string() ? token.get<std::string>() : text_in(token, "content");
}

bool has_other_vocabulary(const TextFiles& trained, const TextFiles& base) {
  const auto differs = [&](const char* name) {
    return trained.has(name) && base.has(name) && trained.text(name) != base.text(name);
  };
  if (!differs(kTokenizerJson)) {
    return differs(kSentencePiece) ||
           (differs("vocab.json") &&
            parse_json(trained.object("vocab.json")) != parse_json(base.object("vocab.json")));
  }
  const auto ours = member_text(member_text(trained.text(kTokenizerJson), "model"), "vocab");
  const auto theirs = member_text(member_text(base.text(kTokenizerJson), "model"), "vocab");
  return ours != theirs && parse_json(ours) != parse_json(theirs);
}

// The files of a vocabulary belong together, so none of the base's stays.
void replace_tokenizer(const TextFiles& trained, TextFiles& files) {
  const Json before = parse_json(files.object(kTokenizerConfig));
  std::erase_if(files.texts, [](const auto& file) { return is_tokenizer_file(file.first); });
  for (const auto& [name, text] : trained.texts) {
    if (is_tokenizer_file(name)) {
      files.texts[name] = text;
    }
  }
  Json config = parse_json(files.object(kTokenizerConfig));
  if (before.contains("chat_template")) {  // apply_templates decides about it.
    config["chat_template"] = before["chat_template"];
  }
  files.edit(kTokenizerConfig, json_document(config));
}

// By id, from the three files that may list them, as entries of tokenizer.json.
std::map<std::int64_t, Json> added_tokens_of(const TextFiles& files) {
  std::map<std::int64_t, Json> tokens;
  const auto add = [&](const Json& id, const Json& fields) {
    Json token = {{"id", id},        {"content", ""},   {"single_word", false},
                  {"lstrip", false}, {"rstrip", false}, {"normalized", true},
                  {"special", false}};
    token.update(fields);
    tokens[id.get<std::int64_t>()] = std::move(token);
  };
  const Json ids = parse_json(files.object(kAddedTokens));
  for (const auto& [content, id] : ids.items()) {
    add(id, {{"content", content}});
  }
  const Json config = parse_json(files.object(kTokenizerConfig));
  for (const auto& [id, token] : member(config, kTokensById).items()) {
    add(parse_json(id), token);
  }
  for (const Json& token : tokenizer_part(files, "added_tokens")) {
    add(token.at("id"), token);
  }
  return tokens;
}

void apply_added_tokens(const TextFiles& trained, TextFiles& files, Json& config) {
  std::map<std::int64_t, Json> tokens = added_tokens_of(files);
  Json ids = parse_json(files.object(kAddedTokens));
  bool changed = false;
  for (auto& [id, token] : added_tokens_of(trained)) {
    if (token_content(token) == token_content(tokens[id])) {
      continue;
    }
    changed = true;
    ids.erase(token_content(tokens[id]));  // A reserved token may have been renamed.
    ids[token_content(token)] = id;
    tokens[id] = token;
    if (config.contains(kTokensById)) {
      token.erase("id");
      config[kTokensById][std::to_string(id)] = token;
    }
  }
  if (!changed) {
    return;
  }
  Json listed = Json::array();
  for (const auto& [id, token] : tokens) {
    listed.push_back(token);
  }
  set_tokenizer_part(files, "added_tokens", listed);
  // Programs that read a SentencePiece model look for further tokens in this file.
  if (files.has(kAddedTokens) || files.has(kSentencePiece) || !files.has(kTokenizerJson)) {
    files.edit(kAddedTokens, json_document(ids));
  }
  files.texts.erase(kMistralTokenizer);
}

// Both files name special tokens. Transformers 5 has another key for the list of unnamed ones.
Json named_tokens_of(const TextFiles& files) {
  Json named = parse_json(files.object(kSpecialTokens));
  named.update(parse_json(files.object(kTokenizerConfig)));
  if (member(named, kExtraTokens).is_array()) {
    named[kAdditionalTokens] = named[kExtraTokens];
  }
  return named;
}

void apply_named_tokens(const TextFiles& trained, TextFiles& files, Json& config) {
  const Json before = named_tokens_of(files);
  const Json after = named_tokens_of(trained);
  Json changes = Json::object();
  for (const char* key : {"bos_token", "eos_token", "pad_token", "unk_token", "sep_token",
                          "cls_token", "mask_token"}) {
    const std::string token = token_content(member(after, key));
    if (!token.empty() && token != token_content(member(before, key))) {
      changes[key] = token;
    }
  }
  Json listed = member(before, kAdditionalTokens);
  for (const Json& token : member(after, kAdditionalTokens)) {
    const auto is_same = [&](const Json& one) {
      return token_content(one) == token_content(token);
    };
    if (std::none_of(listed.begin(), listed.end(), is_same)) {
      listed.push_back(token_content(token));
    }
  }
  if (listed != member(before, kAdditionalTokens)) {
    for (const Json& token : listed) {
      changes[kAdditionalTokens].push_back(token_content(token));
    }
  }
  config.update(changes);
  if (files.has(kSpecialTokens)) {
    Json named = parse_json(files.object(kSpecialTokens));
    named.update(changes);
    files.edit(kSpecialTokens, json_document(named));
  }
}

// The tokens that a post-processor puts around a text, with "" for the text itself.
std::vector<std::string> text_frame(const Json& processor) {
  std::vector<std::string> frame;
  for (const Json& piece : member(processor, "single")) {
    frame.push_back(text_in(member(piece, "SpecialToken"), "id"));
  }
  for (const Json& step : member(processor, "processors")) {
    if (step.contains("single")) {
      frame = text_frame(step);
    }
  }
  return frame.empty() ? std::vector<std::string>{""} : frame;
}

// Transformers 5 follows the post-processor. Ollama and some classes of Transformers 4 follow the
// keys.
void apply_frame(const TextFiles& trained, TextFiles& files, Json& config) {
  const Json processor = tokenizer_part(trained, "post_processor");
  const std::vector<std::string> frame = text_frame(processor);
  const std::vector<std::string> before = text_frame(tokenizer_part(files, "post_processor"));
  if (!trained.has(kTokenizerJson) || frame == before) {
    return;
  }
  set_tokenizer_part(files, "post_processor", processor);
  if (frame.front() != before.front()) {
    config["add_bos_token"] = !frame.front().empty();
  }
  if (frame.back() != before.back()) {
    config["add_eos_token"] = !frame.back().empty();
  }
}

// Ignores options that only one side has, because each version of the library writes others.
bool are_same_rules(const Json& ours, const Json& theirs) {
  if (!ours.is_structured() || !theirs.is_structured()) {
    return ours == theirs;
  }
  if (ours.is_array()) {
    return std::equal(ours.begin(), ours.end(), theirs.begin(), theirs.end(), are_same_rules);
  }
  bool same = true;
  for (const auto& [key, value] : ours.items()) {
    same = same && (!theirs.contains(key) || are_same_rules(value, theirs[key]));
  }
  return same;
}

void set_plain_class(Json& config) {
  config[kClassKey] = kPlainClass;
  // Transformers 4 would add token_type_ids, which `generate` refuses.
  config.emplace("model_input_names", Json::array({"input_ids", "attention_mask"}));
}

// Other classes of Transformers 5 build their own rules, and do so again from the base's files.
void apply_class(const TextFiles& trained, TextFiles& files, Json& config) {
  const Json own = parse_json(trained.object(kTokenizerConfig));
  const std::string name = text_in(own, kClassKey);
  if (name != kPlainClass && name != kPlainClassOf5) {
    return;
  }
  for (const char* key : {"normalizer", "pre_tokenizer", "decoder"}) {
    const Json rules = tokenizer_part(trained, key);
    if (trained.has(kTokenizerJson) && !are_same_rules(rules, tokenizer_part(files, key))) {
      set_tokenizer_part(files, key, rules);
    }
  }
  if (name == kPlainClass && text_in(config, kClassKey) != kPlainClass) {
    for (const char* key : {"model_input_names", "padding_side"}) {  // The class had set them.
      if (own.contains(key)) {
        config[key] = own[key];
      }
    }
    config.erase("auto_map");
    set_plain_class(config);
  }
}

// For a base that Transformers 5 saved.
void repair_for_transformers4(const TextFiles& files, Json& config) {
  if (text_in(config, kClassKey) == kPlainClassOf5) {
    set_plain_class(config);
  }
  if (member(config, kExtraTokens).is_array()) {
    config.emplace(kAdditionalTokens, config[kExtraTokens]);
    config.erase(kExtraTokens);
  }
  if (const Json named = member(config, "model_specific_special_tokens"); !named.empty()) {
    config.emplace(kExtraTokens, named);
  }
  const Json processor = tokenizer_part(files, "post_processor");
  const std::string bos = text_in(config, "bos_token");
  if (config.contains("backend") && !bos.empty() && processor.contains("single")) {
    config.emplace("add_bos_token", text_frame(processor).front() == bos);
  }
}

// As for SmolLM2.
bool class_ignores_digit_rule(const TextFiles& files, const Json& config) {
  return text_in(config, kClassKey).starts_with("GPT2Tokenizer") &&
         tokenizer_part(files, "pre_tokenizer").dump().find("\"Digits\"") != std::string::npos;
}

}  // namespace

void apply_tokenizer(const TextFiles& trained, bool trained_on_file, TextFiles& files) {
  const auto is_tokenizer = [](const auto& file) { return is_tokenizer_file(file.first); };
  if (std::ranges::none_of(files.texts, is_tokenizer) || has_other_vocabulary(trained, files)) {
    replace_tokenizer(trained, files);
  }
  Json config = parse_json(files.object(kTokenizerConfig));
  apply_added_tokens(trained, files, config);
  if (trained.has(kTokenizerJson)) {  // It was converted, if the base has only the older files.
    files.texts.try_emplace(kTokenizerJson, trained.text(kTokenizerJson));
  }
  apply_named_tokens(trained, files, config);
  apply_frame(trained, files, config);
  apply_class(trained, files, config);
  if (trained_on_file && class_ignores_digit_rule(files, config)) {
    set_plain_class(config);
  }
  repair_for_transformers4(files, config);
  files.edit(kTokenizerConfig, json_document(config));
}

}  // namespace yeto::adapter
