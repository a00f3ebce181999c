// SPDX-License-Identifier: Apache-2.0
#include <algorithm>
#include <map>
#include <utility>

#include "yeto/adapter/base_model.h"
#include "yeto/adapter/merge.h"
#include "yeto/adapter/stop_token.h"
#include "yeto/adapter/text_files.h"
#include "yeto/artifact/draft.h"
#include "yeto/artifact/pipeline.h"
#include "yeto/artifact/private_text.h"
#include "yeto/artifact/trained.h"
#include "yeto/artifact/usage.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/quantization.h"
#include "yeto/base/words.h"
#include "yeto/tensor/values.h"

namespace yeto::adapter {
namespace {

namespace fs = std::filesystem;

// Where the adapter says that its base is.
std::string own_base(const PeftConfig& config, const artifact::BasePart& base) {
  if (const std::optional<std::string> folder = artifact::local_base_folder(base)) {
    return *folder;
  }
  std::error_code error;
  if (fs::is_directory(config.base, error)) {
    return config.base;
  }
  if (base.source != "hub" || !base.id) {
    return config.base + (config.revision.empty() ? "" : "@" + config.revision);
  }
  return *base.id + (base.revision ? "@" + *base.revision : "");
}

void label_base(const std::string& place, const fs::path& folder, artifact::BasePart& base) {
  const bool local = folder == fs::path(place);
  base.source = local ? "local" : "hub";
  base.id = local ? fs::canonical(folder).filename().string() : place.substr(0, place.find('@'));
  if (!local) {
    base.revision = folder.filename().string();  // the Hub's cache has a folder for each commit
  }
}

// A left-over word on quantisation does no harm where the weights are whole.
Result<weights::ModelFolder> open_base(const fs::path& folder, const ModelConfig& config) {
  Result<weights::ModelFolder> base = weights::ModelFolder::open(folder);
  const auto is_packed = [](const weights::TensorRef& tensor) {
    return tensor.info->shape.size() > 1 && !is_weight_dtype(tensor.info->dtype);
  };
  // Types that nothing here reads are the other sign of packed weights.
  const bool packed = base ? std::any_of(base->tensors().begin(), base->tensors().end(), is_packed)
                           : base.error().code == ErrorCode::kData;
  if (const Result<Quantization> format = read_quantization(config.text); !format && packed) {
    return fail(ErrorCode::kModel, format.error().what, folder.string(),
                "pass the 16-bit or 32-bit version of the model with --base PATH");
  }
  YETO_TRY(base);
  for (const weights::TensorRef& tensor : base->tensors()) {
    if (tensor.info->dtype == DType::kF8E4m3) {
      return fail(
          ErrorCode::kModel,
          strf("{} is quantized, but config.json has no quantization_config", tensor.info->name),
          folder.string(), "use the config.json that belongs to these weights");
    }
  }
  return base;
}

WeightFormat base_format(const MergeJob& job) {
  return read_quantization(job.config.text).value_or(Quantization{}).format;
}

// The type of most values.
DType most_common(const std::vector<weights::TensorInfo>& tensors) {
  std::map<DType, std::uint64_t> bytes = {{DType::kF32, 0}};
  for (const weights::TensorInfo& tensor : tensors) {
    if (is_weight_dtype(tensor.dtype)) {
      bytes[tensor.dtype] += weights::tensor_bytes(tensor.dtype, tensor.shape);
    }
  }
  const auto less = [](const auto& a, const auto& b) { return a.second < b.second; };
  return std::max_element(bytes.begin(), bytes.end(), less)->first;
}

std::vector<weights::TensorInfo> tensors_of(const weights::ModelFolder& base) {
  std::vector<weights::TensorInfo> out;
  for (const weights::TensorRef& tensor : base.tensors()) {
    out.push_back(*tensor.info);
  }
  return out;
}

// What the adapter was trained on, and which of it the change is added to.
Result<std::optional<bool>> choose_values(const MergeOptions& options,
                                          const artifact::Manifest& trained, MergeJob& job) {
  artifact::MergePart& merge = job.manifest.merge.emplace();
  if (base_format(job) == WeightFormat::kBitsAndBytes4) {  // It is never quantized a second time.
    merge.trained_on = weight_format_name(WeightFormat::kBitsAndBytes4);
    merge.merged_into = merge.trained_on;
    return std::nullopt;
  }
  const bool nf4 = trained.adapter && trained.adapter->base_quant.kind == "nf4";
  if (options.nf4_base && !nf4) {
    return fail(ErrorCode::kConflict,
                "--nf4-base: the adapter does not record that it was trained on an nf4 base",
                options.adapter.string(), "remove --nf4-base");
  }
  const auto dtype = trained.recipe.find("dtype");
  if (nf4) {
    merge.trained_on = "nf4";
  } else if (dtype != trained.recipe.end() && dtype->second.text != "\"auto\"") {
    merge.trained_on = dtype->second.text.substr(1, dtype->second.text.size() - 2);
  }
  merge.merged_into =
      options.nf4_base ? "nf4" : std::string(dtype_word(most_common(tensors_of(job.base))));
  if (!options.nf4_base) {
    if (nf4) {
      job.notes.push_back(
          strf("the adapter was trained on an nf4 base and is merged into its {} weights; pass "
               "--nf4-base to merge into the dequantized weights used in training",
               *merge.merged_into));
    }
    return std::nullopt;
  }
  return trained.adapter->base_quant.doubled.value_or(true);
}

void add_notes(MergeJob& job) {
  std::string names;
  for (const std::string& name : job.base.strays()) {
    names += (names.empty() ? "" : ", ") + name;
  }
  if (!names.empty()) {
    job.notes.push_back("these weight files are not part of the base model and were ignored: " +
                        names);
  }
  if (job.plan.tied == "untie") {
    job.notes.emplace_back(
        "the embedding and the LM head are tied in the base model and untied in the merged model");
    if (std::string warning = artifact::untied_head_warning(job.config.type); !warning.empty()) {
      job.notes.push_back(std::move(warning));
    }
  }
  if (!job.manifest.base.tree_sha256) {
    job.notes.emplace_back(
        "the adapter records no digest of its base model, so only tensor shapes were checked");
  }
}

// The result names its adapter by the manifest's digest. Not by check_files: a folder of the Hub's
// cache is made of links.
Status check_unchanged(const fs::path& folder, const artifact::Manifest& manifest,
                       std::vector<std::string>& notes) {
  if (!fs::exists(folder / artifact::kManifestName)) {
    return Unit{};  // its digests were taken just now
  }
  for (const auto& [name, wanted] : manifest.files) {
    YETO_ASSIGN(const artifact::Files found,
                artifact::digest_files(folder, {name}, artifact::Links::kFollow));
    if (found.at(name) != wanted) {
      return fail(ErrorCode::kDamaged, strf("{} does not match the adapter's manifest", name),
                  folder.string(),
                  strf("download it again; if you changed it on purpose, remove {}",
                       artifact::kManifestName));
    }
  }
  YETO_ASSIGN(const std::vector<std::string> unlisted, unlisted_text_files(folder));
  for (const std::string& name : unlisted) {
    notes.push_back(strf("{} is used, although the manifest does not list it", name));
  }
  return Unit{};
}

Status plan_adapter_merge(const MergeOptions& options, MergeJob& job) {
  YETO_ASSIGN(job.adapter, open_adapter(options.adapter));
  YETO_ASSIGN(const artifact::Manifest trained, artifact::read_adapter_manifest(options.adapter));
  YETO_TRY(check_unchanged(options.adapter, trained, job.notes));
  job.manifest = artifact::child_of(trained, "merge");
  const std::string place =
      options.base.empty() ? own_base(job.adapter.config, trained.base) : options.base;
  YETO_ASSIGN(const fs::path folder, find_model(place));
  if (!job.manifest.base.id) {
    label_base(place, folder, job.manifest.base);
  }
  job.base_files = folder;
  YETO_ASSIGN(job.config, read_model_config(folder));
  YETO_ASSIGN(job.base, open_base(folder, job.config));
  MergeRules rules{options.dtype, options.tied, {}, options.allow_unchanged};
  YETO_ASSIGN(rules.nf4, choose_values(options, trained, job));
  rules.nf4_experts = artifact::had_quantized_experts(trained);
  YETO_ASSIGN(job.plan, plan_merge(job.base, job.config, job.adapter, rules));
  add_notes(job);
  return Unit{};
}

bool has_tokenizer_of_transformers5(const fs::path& folder) {
  const Result<std::string> config = read_text_file(folder / "tokenizer_config.json");
  return config && config->find(R"("backend":)") != std::string::npos;
}

Status find_base_files(const MergeOptions& options, const artifact::BasePart& base, MergeJob& job) {
  job.base_files = options.adapter;
  if (!options.base.empty() && base.tree_sha256) {
    YETO_ASSIGN(job.base_files, find_recorded_model(options.base, base));
  } else if (!options.base.empty()) {
    YETO_ASSIGN(job.base_files, find_model(options.base, ModelParts::kWithoutWeights));
    job.notes.emplace_back(
        "the model records no digest of its base, so --base was not checked; settings that only "
        "the base has are added");
  } else if (base.id && has_tokenizer_of_transformers5(options.adapter)) {
    const Result<fs::path> found = find_model(own_base({}, base), ModelParts::kWithoutWeights);
    job.base_files = found.value_or(options.adapter);
    if (!found) {
      job.notes.push_back(strf(
          "the base model {} was not found; pass it with --base to restore its tokenizer files",
          *base.id));
    }
  }
  return Unit{};
}

// A whole model keeps its tensors, unless --dtype converts them.
Status plan_model_copy(const MergeOptions& options, MergeJob& job) {
  if (options.nf4_base || options.tied != TiedRule::kUntie) {
    return fail(ErrorCode::kConflict,
                "--nf4-base and --tied need an adapter, but this is a whole model",
                options.adapter.string(), "remove them");
  }
  artifact::Manifest trained;
  if (fs::exists(options.adapter / artifact::kManifestName)) {
    YETO_ASSIGN(trained, artifact::read_manifest(options.adapter));
    YETO_TRY(check_unchanged(options.adapter, trained, job.notes));
    job.manifest = artifact::child_of(trained, "merge");
  }
  job.manifest.merge.emplace();
  YETO_ASSIGN(job.config, read_model_config(options.adapter));
  YETO_ASSIGN(job.base, open_base(options.adapter, job.config));
  for (const weights::TensorRef& source : job.base.tensors()) {
    MergedTensor tensor{*source.info, source, {}, nullptr, {}, {}};
    tensor.trained_whole = !source.quantized;
    if (options.dtype && is_weight_dtype(tensor.info.dtype)) {
      tensor.info.dtype = *options.dtype;
    }
    job.plan.tensors.push_back(std::move(tensor));
  }
  if (trained.merge && !trained.merge->update_kept && trained.merge->merged_into &&
      most_common(tensors_of(job.base)) != DType::kF32) {
    job.notes.emplace_back(
        "this model's merge did not measure its rounding, and may have lost a small update; merge "
        "its adapter again to keep the update");
  }
  return find_base_files(options, trained.base, job);
}

}  // namespace

std::string_view dtype_word(DType dtype) {
  return dtype == DType::kBf16 ? "bf16" : dtype == DType::kF16 ? "fp16" : "fp32";
}

Status refuse_gguf(std::string_view target) {
  if (!plain_name(target.substr(0, target.find_last_not_of('/') + 1)).ends_with(".gguf")) {
    return Unit{};
  }
  return fail(ErrorCode::kUsage, "--out is a directory, not a GGUF file", strf("--out {}", target),
              "to get a GGUF file, run: yeto merge RESULT --out DIR --gguf q8_0");
}

Result<MergeJob> prepare_merge(const MergeOptions& options) {
  YETO_TRY(artifact::check_target(options.out));
  YETO_TRY(artifact::refuse_diffusion_merge(
      artifact::read_manifest(options.adapter).value_or(artifact::Manifest{})));
  MergeJob job;
  job.whole_model =
      !fs::exists(options.adapter / kAdapterConfig) && fs::exists(options.adapter / "config.json");
  YETO_TRY(job.whole_model ? plan_model_copy(options, job) : plan_adapter_merge(options, job));
  if (const WeightFormat format = base_format(job); format != WeightFormat::kPlain) {
    job.notes.push_back(strf("the {} weights are dequantized, so the new model is larger",
                             weight_format_name(format)));
  }
  std::vector<weights::TensorInfo> infos;
  for (const MergedTensor& tensor : job.plan.tensors) {
    infos.push_back(tensor.info);
    job.bytes += weights::tensor_bytes(tensor.info.dtype, tensor.info.shape);
  }
  YETO_TRY(artifact::check_room(options.out, job.bytes));
  job.dtype = most_common(infos);
  YETO_ASSIGN(job.shards, weights::plan_shards(std::move(infos), options.shard_bytes_max));
  YETO_ASSIGN(Generation generation, choose_generation(options.adapter, job.base_files));
  if (!generation.note.empty()) {
    job.notes.push_back(std::move(generation.note));
  }
  return job;
}

}  // namespace yeto::adapter
