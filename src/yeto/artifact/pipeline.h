// SPDX-License-Identifier: Apache-2.0
// The files of a Diffusers pipeline that a learner reads, and the digest of any base model.
#pragma once

#include <filesystem>
#include <string>
#include <vector>

#include "yeto/artifact/manifest.h"

namespace yeto::artifact {

inline constexpr std::string_view kDiffusionAdapter = "diffusion-adapter";  // A manifest's kind.
// Beside a diffusion adapter's weights: the text of their metadata, from which Diffusers takes
// alpha.
inline constexpr std::string_view kLoraMetadata = "lora_adapter_metadata";

// kConflict for a diffusion adapter.
Status refuse_diffusion_merge(const Manifest& manifest);

bool is_pipeline(const std::filesystem::path& folder);
// model_index.json and the files of the components that it names, relative to the folder and
// sorted. Weights are safetensors; a variant such as fp16 counts only if there are no others.
// kModel.
Result<std::vector<std::string>> pipeline_files(const std::filesystem::path& folder);
// The base.tree_sha256 of single-file checkpoints. Their order counts, and their names do not.
Result<Sha256> checkpoint_digest(const std::vector<std::string>& files);
// That of one such file, of a pipeline, or of a language model as base_digest gives it.
Result<Sha256> model_digest(const std::filesystem::path& folder, bool with_code);

}  // namespace yeto::artifact
