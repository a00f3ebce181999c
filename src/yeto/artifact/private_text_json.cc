// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <cstdlib>

#include "yeto/artifact/draft.h"
#include "yeto/artifact/private_text.h"
#include "yeto/artifact/usage.h"
#include "yeto/base/files.h"
#include "yeto/base/home.h"
#include "yeto/base/json_impl.h"
#include "yeto/model/tensor_names.h"

namespace yeto::artifact {
namespace {

constexpr std::string_view kDigestPrefix = "sha256:";
constexpr std::string_view kPrivateFields[] = {"system_prompt", "instance_prompt", "rl_env_arg"};
// Whoever serves the model needs these, and they may look like paths.
constexpr std::string_view kServingFields[] = {"template_arg", "special_token", "rollout_stop",
                                               "trigger_word"};

bool is_text_digest(std::string_view text) {
  return text.starts_with(kDigestPrefix) && text.size() == kDigestPrefix.size() + 64 &&
         text.find_first_not_of("0123456789abcdef", kDigestPrefix.size()) == text.npos;
}

std::string text_digest(std::string_view text) {
  return std::string(kDigestPrefix) + hex(sha256(as_bytes_view(text)));
}

std::filesystem::path file_of_digest(std::string_view digest) {
  return yeto_home() / "private" / digest.substr(kDigestPrefix.size());
}

// A URL, or a path outside the working directory, also as in NAME=PATH or json-schema:PATH.
bool names_a_place(const std::string& text) {
  return model::contains_any("=" + text, {"=/", ":/", "=~", ":~", "../"});
}

void replace_texts(std::string_view field, Json& value) {
  if (value.is_structured()) {
    for (Json& one : value) {
      replace_texts(field, one);
    }
    return;
  }
  const std::string text = value.is_string() ? value.get<std::string>() : "";
  if (!text.empty() && !is_text_digest(text) &&
      (std::ranges::count(kPrivateFields, field) > 0 || names_a_place(text))) {
    value = text_digest(text);
  }
}

void replace_in_differences(ParentPart& parent) {
  for (Difference& one : parent.differences) {
    one.before = public_value(one.field, one.before);
    one.after = public_value(one.field, one.after);
  }
}

}  // namespace

std::string keep_text(std::string_view text) {
  std::string digest = text_digest(text);
  const std::filesystem::path file = file_of_digest(digest);
  const bool is_node = std::getenv("YETO_BASE_FOLDER") != nullptr;
  if (!is_node && !kept_text(digest) && create_private_folders(file.parent_path())) {
    static_cast<void>(write_file_atomic(file, text, 0600));
  }
  return digest;
}

std::optional<std::string> kept_text(const std::string& recorded) {
  if (!is_text_digest(recorded)) {
    return recorded;
  }
  const Result<std::string> text = read_text_file(file_of_digest(recorded));
  return text && text_digest(*text) == recorded ? std::optional(*text) : std::nullopt;
}

JsonText public_value(std::string_view field, const JsonText& value) {
  const Json given = try_parse_json(value.text);
  if (given.is_discarded() || std::ranges::count(kServingFields, field) > 0) {
    return value;
  }
  Json replaced = given;
  replace_texts(field, replaced);
  return replaced == given ? value : JsonText{replaced.dump()};
}

void replace_private_texts(Manifest& manifest) {
  for (auto& [field, value] : manifest.recipe) {
    const Json given = try_parse_json(value.text);
    if (field == "system_prompt" && given.is_string() &&
        !is_text_digest(given.get<std::string>())) {
      keep_text(given.get<std::string>());  // `yeto eval` asks with it.
    }
    value = public_value(field, value);
  }
  if (manifest.parent) {
    replace_in_differences(*manifest.parent);
  }
  std::ranges::for_each(manifest.ancestors, replace_in_differences);
  if (const auto rl = manifest.others.find("rl"); rl != manifest.others.end()) {
    rl->second = public_value("rl", rl->second);
  }
}

Result<Manifest> remove_base_path(const std::filesystem::path& folder, const SigningKey* key) {
  constexpr const char* kBaseKey = "base_model_name_or_path";
  YETO_ASSIGN(Manifest manifest, read_manifest(folder));
  Json config = try_parse_json(read_text_file(folder / kAdapterConfig).value_or(""));
  const std::filesystem::path base = text_in(config, kBaseKey);
  if (!base.is_absolute()) {
    return manifest;
  }
  config[kBaseKey] = "./" + base.filename().string();
  YETO_TRY(write_file_atomic(folder / kAdapterConfig, config.dump(2)));
  std::error_code absent;
  std::filesystem::remove(folder / kModelCardName, absent);
  SealOptions options;
  options.key = key;
  options.elsewhere = missing_weights(folder);
  options.digested = manifest.files;
  options.digested.erase(std::string(kAdapterConfig));
  options.digested.erase(kModelCardName);
  return seal(folder, std::move(manifest), options);
}

std::optional<std::string> local_base_folder(const BasePart& base) {
  const auto found = base.others.find("path");
  const Json path = found == base.others.end() ? Json() : try_parse_json(found->second.text);
  const auto folder = path.is_string() ? kept_text(path.get<std::string>()) : std::nullopt;
  std::error_code problem;
  return folder && std::filesystem::is_directory(*folder, problem) ? folder : std::nullopt;
}

}  // namespace yeto::artifact
