// SPDX-License-Identifier: Apache-2.0
#include <algorithm>

#include "yeto/adapter/json_edit.h"
#include "yeto/adapter/stop_token.h"
#include "yeto/adapter/text_files.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/non_finite_json.h"

namespace yeto::adapter {
namespace {

namespace fs = std::filesystem;

bool is_text_file(std::string_view name) {
  return is_tokenizer_file(name) || is_processor_file(name) || name == kGenerationConfigName ||
         name.starts_with("chat_template") ||
         (name.starts_with(kNamedTemplates) && name.ends_with(".jinja"));
}

bool is_settings_file(std::string_view name) { return name.ends_with("_config.json"); }

// Links are followed, because the Hub's cache is made of them.
Status read_text_files(const fs::path& folder, const std::string& prefix, TextFiles& files) {
  std::error_code error;
  for (const fs::directory_entry& entry : fs::directory_iterator(folder / prefix, error)) {
    const std::string name = prefix + entry.path().filename().string();
    if (!is_text_file(name) || !entry.is_regular_file()) {
      continue;
    }
    YETO_ASSIGN(files.texts[name], read_text_file(entry.path()));
    if (!is_settings_file(name)) {
      continue;
    }
    files.texts[name] = quote_non_finite(files.text(name));
    if (!try_parse_json(files.text(name)).is_object()) {
      return fail(ErrorCode::kModel, strf("{} is not a JSON object", name), entry.path().string(),
                  "download or save the file again");
    }
  }
  if (error) {
    return fail(io_error("cannot list folder", folder.string(), error.value()));
  }
  return Unit{};
}

}  // namespace

bool is_tokenizer_file(std::string_view name) {
  constexpr std::string_view kStarts[] = {"added_tokens",       "merges",    "sentencepiece",
                                          "special_tokens_map", "spiece",    "tekken",
                                          "tiktoken",           "tokenizer", "vocab"};
  return name.ends_with(".tiktoken") ||
         std::ranges::any_of(kStarts, [&](auto start) { return name.starts_with(start); });
}

bool is_processor_file(std::string_view name) { return name.ends_with("processor_config.json"); }

Result<TextFiles> TextFiles::read(const fs::path& folder) {
  TextFiles files;
  YETO_TRY(read_text_files(folder, "", files));
  if (std::error_code error; fs::is_directory(folder / kNamedTemplates, error)) {
    YETO_TRY(read_text_files(folder, kNamedTemplates, files));
  }
  return files;
}

Status TextFiles::write(const fs::path& folder) const {
  for (const auto& [name, content] : texts) {
    std::error_code ignored;  // Writing the file reports it.
    fs::create_directories((folder / name).parent_path(), ignored);
    YETO_TRY(write_file_atomic(folder / name,
                               is_settings_file(name) ? unquote_non_finite(content) : content));
  }
  return Unit{};
}

std::string_view TextFiles::text(const std::string& name) const {
  return has(name) ? std::string_view(texts.at(name)) : "";
}

std::string_view TextFiles::object(const std::string& name) const {
  return has(name) ? text(name) : "{}";
}

void TextFiles::edit(const std::string& name, std::string_view wanted) {
  if (std::string edited = edit_json(object(name), wanted); edited != object(name)) {
    texts[name] = std::move(edited);
  }
}

}  // namespace yeto::adapter
