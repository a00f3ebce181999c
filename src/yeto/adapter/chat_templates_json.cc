// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <cctype>

#include "yeto/adapter/model_config.h"
#include "yeto/adapter/text_files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"

namespace yeto::adapter {
namespace {

using Templates = std::map<std::string, std::string>;  // By name.

constexpr const char* kDefaultTemplate = "default";
// The comment tells a default from the template's own statements.
constexpr const char* kDefaultEnd = " %}{#yeto#}\n";
constexpr const char* kTemplateKey = "chat_template";
constexpr const char* kProcessorTemplate = "chat_template.json";

// In the order of yeto/text/tokenizer.py.
Templates templates_of(const TextFiles& files) {
  Json stored = parse_json(files.object(kTokenizerConfig))[kTemplateKey];
  if (files.has(kChatTemplateName)) {
    stored = files.text(kChatTemplateName);
  } else if (stored.is_null()) {
    stored = parse_json(files.object(kProcessorTemplate))[kTemplateKey];
  }
  Templates templates;
  for (const auto& [key, entry] : stored.items()) {  // A string, a list or a mapping.
    if (entry.is_string()) {
      templates[stored.is_object() ? key : kDefaultTemplate] = entry.get<std::string>();
    } else {
      templates[text_in(entry, "name")] = text_in(entry, "template");
    }
  }
  for (const auto& [name, text] : files.texts) {
    if (name.starts_with(kNamedTemplates)) {
      templates[std::filesystem::path(name).stem().string()] = text;
    }
  }
  // Each name becomes that of a file.
  std::erase_if(templates,
                [](const auto& one) { return one.first.find('/') != std::string::npos; });
  return templates;
}

// llama.cpp's Jinja has no \u escapes.
std::string jinja_string(std::string_view text) {
  std::string out = "\"";
  for (const char letter : text) {
    if (letter == '\n') {
      out += "\\n";
    } else if (letter == '\r') {
      out += "\\r";
    } else if (letter == '"' || letter == '\\') {
      out += {'\\', letter};
    } else {
      out += letter;
    }
  }
  return out + '"';
}

std::string jinja_literal(const Json& value) {
  if (value.is_string()) {
    return jinja_string(value.get<std::string>());
  }
  if (!value.is_structured()) {
    return value.is_null() ? "none" : value.dump();
  }
  std::string items;
  for (const auto& [key, item] : value.items()) {
    items += items.empty() ? "" : ", ";
    items += value.is_object() ? jinja_string(key) + ": " : "";
    items += jinja_literal(item);
  }
  return value.is_object() ? "{ " + items + " }" : "[" + items + "]";
}

bool mentions_variable(std::string_view source, std::string_view name) {
  std::string word;
  for (const char letter : source) {
    if (std::isalnum(static_cast<unsigned char>(letter)) != 0 || letter == '_') {
      word += letter;
    } else if (word == name) {
      return !name.empty() && std::isdigit(static_cast<unsigned char>(name[0])) == 0;
    } else {
      word.clear();
    }
  }
  return false;
}

// What follows the variable's name in an expression that gives `value` if the caller passes none.
std::string default_clause(const std::string& name, const Json& value) {
  if (name == "documents") {  // Transformers always passes it, as none.
    return strf("or {}", jinja_literal(value));
  }
  if (value.is_object()) {  // llama.cpp has no filter `default` for objects.
    return strf("if {} is defined else {}", name, jinja_literal(value));
  }
  return strf("| default({})", jinja_literal(value));
}

// The length of the first line if it is one that set_template_default writes, and otherwise 0.
std::size_t default_line_length(std::string_view source) {
  const std::string_view line = source.substr(0, source.find('\n') + 1);
  return line.starts_with("{% set ") && line.ends_with(kDefaultEnd) ? line.size() : 0;
}

// Ollama recognizes a template only within 100 edits of one that it knows. So the line is short,
// and is left out if the template does not read the variable.
void set_template_default(std::string& source, const std::string& argument) {
  const std::size_t equals = argument.find('=');
  const std::string name = argument.substr(0, equals);
  if (equals == std::string::npos || !mentions_variable(source, name)) {
    return;
  }
  const std::string text = argument.substr(equals + 1);
  const Json parsed = try_parse_json(text);
  const std::string start = strf("{{% set {0} = {0} ", name);
  const std::string line =
      start + default_clause(name, parsed.is_discarded() ? Json(text) : parsed) + kDefaultEnd;
  // The template of a result begins with such lines already.
  std::size_t at = 0;
  while (const std::size_t length = default_line_length(std::string_view(source).substr(at))) {
    if (source.compare(at, start.size(), start) == 0) {
      source.replace(at, length, line);
      return;
    }
    at += length;
  }
  source.insert(at, line);
}

// This comment would use up most of Ollama's 100 edits.
void shorten_bos_prefix(std::string& source) {
  constexpr std::string_view kLong =
      "{{ bos_token }}{# The model was trained with this token first. #}\n{";
  if (source.starts_with(kLong)) {
    source.replace(0, kLong.size(), "{{ bos_token }}{");
  }
}

// Transformers and llama.cpp read the .jinja files, and Ollama only tokenizer_config.json.
void store_templates(const Templates& templates, TextFiles& files) {
  std::erase_if(files.texts, [](const auto& file) {
    return file.first.starts_with(kNamedTemplates) || file.first == kChatTemplateName;
  });
  Json listed = Json::array();
  for (const auto& [name, source] : templates) {
    listed.push_back({{"name", name}, {"template", source}});
  }
  Json config = parse_json(files.object(kTokenizerConfig));
  if (!config.contains(kTemplateKey) || templates_of(files) != templates) {
    const bool is_single = templates.size() == 1 && templates.contains(kDefaultTemplate);
    config[kTemplateKey] = is_single ? listed[0]["template"] : listed;
    files.edit(kTokenizerConfig, json_document(config));
  }
  for (const auto& [name, source] : templates) {
    files.texts[name == kDefaultTemplate ? kChatTemplateName : kNamedTemplates + name + ".jinja"] =
        source;
  }
}

// A processor prefers its own template. Training on images replaces or removes that file.
bool replaced_processor_template(const TextFiles& trained, const TextFiles& base) {
  const auto is_processor = [](const auto& file) { return is_processor_file(file.first); };
  return std::ranges::any_of(trained.texts, is_processor) &&
         parse_json(trained.object(kProcessorTemplate)) !=
             parse_json(base.object(kProcessorTemplate));
}

}  // namespace

void apply_templates(const TextFiles& trained, std::span<const std::string> arguments,
                     TextFiles& files) {
  const Templates before = templates_of(files);
  Templates templates = templates_of(trained);
  if (templates.empty()) {
    templates = before;
  }
  if (templates.empty()) {
    return;
  }
  for (auto& [name, source] : templates) {
    shorten_bos_prefix(source);
    for (const std::string& argument : arguments) {
      set_template_default(source, argument);
    }
  }
  store_templates(templates, files);
  const bool changed = templates != before;
  if (changed) {
    files.texts.erase(kMistralTokenizer);
  }
  if (templates.size() > 1) {  // Transformers refuses it beside named templates.
    files.texts.erase(kProcessorTemplate);
  }
  if (files.has(kProcessorTemplate) && (changed || replaced_processor_template(trained, files))) {
    files.edit(kProcessorTemplate, json_document({{kTemplateKey, templates.begin()->second}}));
  }
}

}  // namespace yeto::adapter
