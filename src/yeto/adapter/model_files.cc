// SPDX-License-Identifier: Apache-2.0
#include "yeto/adapter/model_files.h"

#include "yeto/adapter/stop_token.h"
#include "yeto/adapter/text_files.h"
#include "yeto/artifact/trained.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"

namespace yeto::adapter {
namespace {

namespace fs = std::filesystem;

// The base's class names stay, because Transformers 5 has renamed some classes.
void apply_processor_settings(const Json& trained, Json& settings) {
  if (trained.contains("size")) {  // These two would win over Qwen's "size".
    settings.erase("min_pixels");
    settings.erase("max_pixels");
  }
  for (const auto& [key, value] : trained.items()) {
    if (key.ends_with("_processor") && member(settings, key.c_str()).is_object()) {
      apply_processor_settings(value, settings[key]);
    } else if (!key.ends_with("processor_type") || !settings.contains(key)) {
      settings[key] = value;
    }
  }
}

void apply_processors(const TextFiles& trained, TextFiles& files) {
  const auto apply = [&](const std::string& name, const Json& changes) {
    Json settings = parse_json(files.object(name));
    apply_processor_settings(changes, settings);
    files.edit(name, json_document(settings));
  };
  // Transformers 5 saves these files as parts of processor_config.json.
  constexpr std::pair<const char*, const char*> kParts[] = {
      {"image_processor", "preprocessor_config.json"},
      {"video_processor", "video_preprocessor_config.json"}};
  for (const auto& [name, text] : trained.texts) {
    if (!is_processor_file(name)) {
      continue;
    }
    Json changes = parse_json(trained.object(name));
    for (const auto& [key, file] : kParts) {
      if (changes.contains(key) && files.has(file) && !trained.has(file)) {
        apply(file, changes[key]);
        if (!parse_json(files.object(name)).contains(key)) {
          changes.erase(key);
        }
      }
    }
    apply(name, changes);
  }
}

void apply_generation(const Generation& generation, TextFiles& files) {
  if (generation.config.empty()) {
    return;
  }
  Json wanted = parse_json(generation.config);
  if (const Json before = parse_json(files.object(kGenerationConfigName));
      before.contains("transformers_version")) {
    wanted["transformers_version"] = before["transformers_version"];
  }
  files.texts.try_emplace(kGenerationConfigName, generation.config);
  files.edit(kGenerationConfigName, json_document(wanted));
}

Status copy_code_and_licences(const fs::path& from, const fs::path& to) {
  std::error_code error;
  for (const fs::directory_entry& entry : fs::directory_iterator(from, error)) {
    const std::string name = entry.path().filename().string();
    const bool wanted =
        name.ends_with(".py") || name.starts_with("LICENSE") || name.starts_with("NOTICE");
    if (wanted && entry.is_regular_file()) {
      YETO_ASSIGN(const std::string text, read_text_file(entry.path()));
      YETO_TRY(write_file_atomic(to / name, text));
    }
  }
  if (error) {
    return fail(io_error("cannot list folder", from.string(), error.value()));
  }
  return Unit{};
}

artifact::Manifest manifest_or_empty(const fs::path& folder) {
  return artifact::read_manifest(folder).value_or(artifact::Manifest{});
}

}  // namespace

Status write_text_files(const fs::path& result, const fs::path& base, const fs::path& folder,
                        const std::vector<std::string>& template_args) {
  YETO_ASSIGN(const TextFiles trained, TextFiles::read(result));
  YETO_ASSIGN(TextFiles files, TextFiles::read(base));
  YETO_ASSIGN(const Generation generation, choose_generation(result, base));
  const bool trained_by_yeto = !manifest_or_empty(result).recipe.empty();
  try {
    apply_tokenizer(trained, trained_by_yeto, files);
    apply_templates(trained, template_args, files);
    apply_processors(trained, files);
    apply_generation(generation, files);
  } catch (const Json::exception& problem) {
    return fail(ErrorCode::kModel, strf("a tokenizer file is malformed: {}", problem.what()),
                strf("{} or {}", result.string(), base.string()),
                "download or save the tokenizer again");
  }
  return files.write(folder);
}

Status write_model_files(const fs::path& result, const fs::path& base, const fs::path& folder,
                         const ConfigChanges& changes) {
  YETO_ASSIGN(ModelConfig config, read_model_config(base));
  YETO_TRY(copy_code_and_licences(base, folder));
  if (!fs::exists(result / artifact::kAdapterConfig)) {
    YETO_TRY(copy_code_and_licences(result, folder));
    YETO_ASSIGN(const ModelConfig trained, read_model_config(result));
    config.text = repaired_config(trained, config);
  }
  YETO_TRY(write_file_atomic(folder / "config.json", changed_config(config, changes)));
  return write_text_files(result, base, folder,
                          artifact::template_args_of(manifest_or_empty(result)));
}

}  // namespace yeto::adapter
