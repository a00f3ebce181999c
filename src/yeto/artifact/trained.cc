// SPDX-License-Identifier: Apache-2.0
#include "yeto/artifact/trained.h"

#include <algorithm>
#include <utility>

#include "yeto/artifact/pipeline.h"
#include "yeto/base/files.h"
#include "yeto/base/json_impl.h"
#include "yeto/migrate/flags.h"

namespace yeto::artifact {
namespace {

// Empty if the recipe has no value for the flag.
template <class T>
std::optional<T> recipe_value(const Manifest& manifest, const char* field) {
  const auto found = manifest.recipe.find(field);
  if (found == manifest.recipe.end()) {
    return std::nullopt;
  }
  try {
    return parse_json(found->second.text).get<T>();
  } catch (const Json::exception&) {
    return std::nullopt;
  }
}

void add_lora_settings(const Manifest& manifest, AdapterPart& adapter) {
  adapter.type = "lora";
  adapter.r = recipe_value<std::uint64_t>(manifest, "lora_r");
  adapter.alpha = recipe_value<double>(manifest, "lora_alpha");
  adapter.dropout = recipe_value<double>(manifest, "lora_dropout");
  adapter.rslora = recipe_value<bool>(manifest, "rslora");
  adapter.dora = recipe_value<bool>(manifest, "dora");
  adapter.full_copies = recipe_value<std::vector<std::string>>(manifest, "train_modules")
                            .value_or(std::vector<std::string>{});
  adapter.base_quant.kind = recipe_value<std::string>(manifest, "base_quantization");
  if (adapter.base_quant.kind != "none") {
    adapter.base_quant.doubled = recipe_value<bool>(manifest, "nf4_double");
  }
}

// What `yeto launch` has left in the run's folder. A file that cannot be read leaves it unknown.
void add_run_files(const std::filesystem::path& run_dir, Manifest& manifest) {
  const auto text = [&](const char* name) {
    return read_text_file(run_dir / name, kMaxManifestBytes).value_or("");
  };
  const auto record = try_parse_json(text("run.json"));
  if (record.contains("name") && record["name"].is_string()) {
    manifest.run.name = record["name"].get<std::string>();
  }
  if (Result<Manifest> lineage = manifest_from_json(text("lineage.json"), run_dir.string())) {
    manifest.parent = std::move(lineage->parent);
    manifest.ancestors = std::move(lineage->ancestors);
  }
}

}  // namespace

Manifest complete_trained(Manifest manifest, const std::filesystem::path& run_dir) {
  manifest.run.islands = recipe_value<std::uint64_t>(manifest, "seats");
  const bool is_diffusion = recipe_value<std::string>(manifest, "model_kind") == "diffusion";
  if (recipe_value<std::string>(manifest, "tuning") == "full") {
    manifest.kind = "model";
    manifest.adapter.reset();
  } else if (is_diffusion && manifest.adapter && manifest.adapter->tensors == 0) {
    manifest.kind = "diffusion-samples";
    manifest.adapter.reset();
  } else {
    manifest.kind = is_diffusion ? kDiffusionAdapter : "adapter";
    add_lora_settings(manifest, manifest.adapter ? *manifest.adapter : manifest.adapter.emplace());
  }
  if (!run_dir.empty()) {
    add_run_files(run_dir, manifest);
  }
  return manifest;
}

std::string recipe_json(const std::map<std::string, JsonText>& recipe) {
  Json out = Json::object();
  for (const auto& [field, value] : recipe) {
    out[field] = try_parse_json(value.text);
  }
  return compact_json(out);
}

bool had_quantized_experts(const Manifest& manifest) {
  const config::FlagText unquantized{"nf4-experts", "off"};
  return std::ranges::count(migrate::kept_flags(recipe_json(manifest.recipe)), unquantized) == 0;
}

std::vector<std::string> template_args_of(const Manifest& manifest) {
  return recipe_value<std::vector<std::string>>(manifest, "template_arg")
      .value_or(std::vector<std::string>{});
}

}  // namespace yeto::artifact
