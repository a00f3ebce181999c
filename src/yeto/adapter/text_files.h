// SPDX-License-Identifier: Apache-2.0
// A folder's tokenizer, processor and generation files in memory, and the edits that training makes
// to them.
#pragma once

#include <filesystem>
#include <map>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/result.h"

namespace yeto::adapter {

inline constexpr const char* kTokenizerConfig = "tokenizer_config.json";
inline constexpr const char* kNamedTemplates = "additional_chat_templates/";
// Programs that find Mistral's own file read neither the template nor the added tokens.
inline constexpr const char* kMistralTokenizer = "tekken.json";

bool is_tokenizer_file(std::string_view name);
bool is_processor_file(std::string_view name);

struct TextFiles {
  std::map<std::string, std::string> texts;  // By path below the folder.

  // kIo; kModel for a settings file that is not a JSON object.
  static Result<TextFiles> read(const std::filesystem::path& folder);
  Status write(const std::filesystem::path& folder) const;

  bool has(const std::string& name) const { return texts.contains(name); }
  // A missing file has the text "", and the JSON object "{}".
  std::string_view text(const std::string& name) const;
  std::string_view object(const std::string& name) const;
  // Changes only the bytes of members that differ. Creates no file for an empty object.
  void edit(const std::string& name, std::string_view wanted);
};

// The text files in `folder` that its manifest does not list; none if it has no manifest.
Result<std::vector<std::string>> unlisted_text_files(const std::filesystem::path& folder);

// Each of these changes the base's `files` where `trained` means something else.
// The vocabulary, added and named tokens, BOS rule and class. `trained_on_file` says that the ids
// came from tokenizer.json, whatever class is named. Throws Json::exception for malformed settings.
void apply_tokenizer(const TextFiles& trained, bool trained_on_file, TextFiles& files);
// The chat templates, with `arguments` (NAME=VALUE) as their defaults.
void apply_templates(const TextFiles& trained, std::span<const std::string> arguments,
                     TextFiles& files);

}  // namespace yeto::adapter
