// SPDX-License-Identifier: Apache-2.0
#include "yeto/adapter/model_files.h"

#include <algorithm>
#include <array>

#include "yeto/adapter/stop_token.h"
#include "yeto/base/files.h"

namespace yeto::adapter {
namespace {

namespace fs = std::filesystem;

constexpr std::string_view kNamedTemplates = "additional_chat_templates";
constexpr std::array<std::string_view, 8> kTokenizerNames = {
    "added_tokens", "chat_template",      "merges",    "sentencepiece",
    "spiece",       "special_tokens_map", "tokenizer", "vocab"};

bool is_tokenizer(const std::string& name) {
  return std::ranges::any_of(kTokenizerNames, [&](auto start) { return name.starts_with(start); });
}
bool is_processor(const std::string& name) { return name.ends_with("processor_config.json"); }
// What else a model needs beside its weights and configuration.
bool is_companion(const std::string& name) {
  return name == kGenerationConfigName || is_processor(name) || name.ends_with(".py") ||
         name.starts_with("LICENSE") || name.starts_with("NOTICE");
}

// Links are followed: the Hub's cache is made of them.
Status copy_some(const fs::path& from, const fs::path& to, bool (*wanted)(const std::string&)) {
  std::error_code error;
  for (fs::directory_iterator at(from, error), end; !error && at != end; at.increment(error)) {
    const std::string name = at->path().filename().string();
    if (wanted(name) && at->is_regular_file()) {
      YETO_ASSIGN(const std::string text, read_text_file(at->path()));
      YETO_TRY(write_file_atomic(to / name, text));
    }
  }
  return error ? Status(fail(io_error("cannot list folder", from.string(), error.value())))
               : Unit{};
}

}  // namespace

Status write_model_files(const fs::path& result, const fs::path& base, const fs::path& folder,
                         const ConfigChanges& changes) {
  YETO_ASSIGN(const ModelConfig config, read_model_config(base));
  YETO_TRY(write_file_atomic(folder / "config.json", changed_config(config, changes)));
  YETO_ASSIGN(const Generation generation, choose_generation(result, base));
  YETO_TRY(copy_some(base, folder, is_companion));
  YETO_TRY(copy_some(result, folder, is_processor));  // It has the trained image size.
  if (!generation.config.empty()) {
    YETO_TRY(write_file_atomic(folder / kGenerationConfigName, generation.config));
  }
  // A tokenizer's files belong together, so all are from one place.
  const bool own = fs::exists(result / "tokenizer_config.json");
  const fs::path& tokenizer = own ? result : base;
  YETO_TRY(copy_some(tokenizer, folder, is_tokenizer));
  if (std::error_code error; fs::is_directory(tokenizer / kNamedTemplates, error)) {
    fs::create_directory(folder / kNamedTemplates, error);  // A failure shows in the next step.
    YETO_TRY(copy_some(tokenizer / kNamedTemplates, folder / kNamedTemplates,
                       [](const std::string& name) { return name.ends_with(".jinja"); }));
  }
  const std::string of_base = read_chat_template(base);
  if (!of_base.empty() && read_chat_template(folder).empty()) {
    return write_file_atomic(folder / kChatTemplateName, of_base);
  }
  return Unit{};
}

}  // namespace yeto::adapter
