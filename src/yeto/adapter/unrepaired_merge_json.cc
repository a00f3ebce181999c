// SPDX-License-Identifier: Apache-2.0
#include "yeto/adapter/model_config.h"
#include "yeto/adapter/stop_token.h"
#include "yeto/adapter/text_files.h"
#include "yeto/adapter/unrepaired_merge.h"
#include "yeto/base/json_impl.h"

namespace yeto::adapter {

namespace fs = std::filesystem;

Result<artifact::Files> unrepaired_text_files(const fs::path& adapter, const fs::path& base,
                                              const fs::path& merged) {
  const auto is_of_tokenizer = [](const auto& file) {
    const std::string& name = file.first;
    return name != "config.json" && name != kGenerationConfigName &&
           !name.ends_with(".index.json") && !name.ends_with(".py");
  };
  YETO_ASSIGN(artifact::Files files, artifact::base_text_files(merged, /*with_code=*/true));
  const auto put = [&](std::string_view name, std::string_view text) {
    files[std::string(name)] = {text.size(), sha256(as_bytes_view(text))};
  };

  YETO_ASSIGN(const ModelConfig config, read_model_config(merged));
  put("config.json", json_document(parse_json(config.text)));
  YETO_ASSIGN(const Generation generation, choose_generation(adapter, base));
  if (!generation.config.empty()) {
    put(kGenerationConfigName, generation.config);
  }

  // The tokenizer's files are copied unchanged, all from one folder.
  const fs::path& tokenizer = fs::exists(adapter / kTokenizerConfig) ? adapter : base;
  YETO_ASSIGN(const artifact::Files copied,
              artifact::base_text_files(tokenizer, /*with_code=*/false));
  std::erase_if(files, is_of_tokenizer);
  for (const auto& file : copied) {
    if (is_of_tokenizer(file)) {
      files.insert(file);
    }
  }
  if (const std::string of_base = read_chat_template(base);
      !of_base.empty() && read_chat_template(tokenizer).empty()) {
    put(kChatTemplateName, of_base);
  }
  return files;
}

}  // namespace yeto::adapter
