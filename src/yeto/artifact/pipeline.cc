// SPDX-License-Identifier: Apache-2.0
#include "yeto/artifact/pipeline.h"

#include <algorithm>
#include <map>

#include "yeto/base/files.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/json_text.h"
#include "yeto/base/words.h"
#include "yeto/weights/model_folder.h"

namespace yeto::artifact {
namespace {

namespace fs = std::filesystem;

constexpr const char* kPipelineIndex = "model_index.json";

// "fp16" of model.fp16.safetensors, model.fp16-00001-of-00002.safetensors and
// model.safetensors.index.fp16.json; empty for the plain weights.
std::string weights_variant(const std::string& name) {
  for (const std::string& part : split(name.substr(name.find('.') + 1), '.')) {
    if (part != "safetensors" && part != "index" && part != "json") {
      return part.substr(0, part.find('-'));
    }
  }
  return "";
}

void add_component(const fs::path& folder, const std::string& part, std::vector<std::string>& out) {
  std::map<std::string, std::vector<std::string>> weights;
  std::error_code problem;
  for (const fs::directory_entry& entry : fs::directory_iterator(folder / part, problem)) {
    const std::string name = entry.path().filename().string();
    const fs::path suffix = entry.path().extension();
    if (name.starts_with('.') || !entry.is_regular_file(problem)) {
      continue;
    }
    if (suffix == ".safetensors" || name.find(".safetensors.index.") != name.npos) {
      weights[weights_variant(name)].push_back(part + "/" + name);
    } else if (name.find(".index.") == name.npos && (suffix == ".json" || suffix == ".txt" ||
                                                     suffix == ".model" || suffix == ".jinja")) {
      out.push_back(part + "/" + name);
    }
  }
  if (!weights.empty()) {
    out.insert(out.end(), weights.begin()->second.begin(), weights.begin()->second.end());
  }
}

}  // namespace

Status refuse_diffusion_merge(const Manifest& manifest) {
  if (manifest.kind == kDiffusionAdapter) {
    return fail(ErrorCode::kConflict, "a diffusion adapter cannot be merged into its model", "",
                "convert it with yeto diffusion export, or call fuse_lora in Diffusers");
  }
  return Unit{};
}

bool is_pipeline(const fs::path& folder) {
  std::error_code problem;
  return fs::is_regular_file(folder / kPipelineIndex, problem);
}

Result<std::vector<std::string>> pipeline_files(const fs::path& folder) {
  YETO_ASSIGN(const std::string text, read_json_text(folder / kPipelineIndex, kMaxManifestBytes));
  const auto index = try_parse_json(text);
  if (!index.is_object()) {
    return fail(ErrorCode::kModel, "model_index.json is not a JSON object", folder.string(),
                "download the model again");
  }
  std::vector<std::string> out = {kPipelineIndex};
  for (const auto& [part, value] : index.items()) {
    const bool is_component = value.is_array() && value.size() == 2 && value[0].is_string();
    if (is_component && part.find_first_of("./") == part.npos && part != "safety_checker" &&
        part != "feature_extractor" && !part.empty()) {
      add_component(folder, part, out);
    }
  }
  std::ranges::sort(out);
  return out;
}

Result<Sha256> checkpoint_digest(const std::vector<std::string>& files) {
  YETO_ASSIGN(const Files named, digest_linked_files({}, files));
  Files numbered;
  for (const std::string& file : files) {
    numbered.emplace(std::to_string(numbered.size()), named.at(file));
  }
  return tree_digest(numbered);
}

Result<Sha256> model_digest(const fs::path& folder, bool with_code) {
  if (std::error_code problem; fs::is_regular_file(folder, problem)) {
    return checkpoint_digest({folder.string()});
  }
  if (is_pipeline(folder)) {
    YETO_ASSIGN(const std::vector<std::string> names, pipeline_files(folder));
    YETO_ASSIGN(const Files files, digest_linked_files(folder, names));
    return tree_digest(files);
  }
  YETO_ASSIGN(const weights::ModelFolder model, weights::ModelFolder::open(folder));
  return base_digest(folder, model.files(), with_code);
}

}  // namespace yeto::artifact
