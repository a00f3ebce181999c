// SPDX-License-Identifier: Apache-2.0
#include "yeto/export/stored_layout.h"

#include <set>

#include "yeto/adapter/base_model.h"
#include "yeto/artifact/description.h"
#include "yeto/artifact/private_text.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/log.h"
#include "yeto/tensor/values.h"
#include "yeto/weights/model_folder.h"

namespace yeto::exporting {
namespace {

tl::unexpected<Error> damaged_layout(const std::string& what) {
  return fail(ErrorCode::kDamaged, "the description of the run does not fit its weights: " + what,
              std::string(artifact::kStoredLayout), "use another checkpoint of the run");
}

// Whether a tensor of this shape has some values, and at most `limit`. It cannot overflow.
bool fits_into(const std::vector<std::uint64_t>& shape, std::uint64_t limit) {
  for (const std::uint64_t size : shape) {
    limit = size == 0 ? 0 : limit / size;
  }
  return limit > 0;
}

// Throws Json::exception.
Status add_trained(const Json& entries, const std::vector<weights::TensorInfo>& trained,
                   StoredLayout& out) {
  std::map<std::string, std::uint64_t> sizes;
  for (const weights::TensorInfo& tensor : trained) {
    sizes[tensor.name] = weights::tensor_bytes(DType::kF32, tensor.shape) / sizeof(float);
  }
  for (const auto& [name, entry] : entries.items()) {
    const std::optional<DType> dtype = dtype_from_name(entry.at("dtype").get<std::string>());
    const auto shape = entry.at("shape").get<std::vector<std::uint64_t>>();
    const auto from = entry.at("from").get<std::string>();
    const auto first = entry.at("first").get<std::uint64_t>();
    if (!dtype || !is_weight_dtype(*dtype) || first > sizes[from] ||
        !fits_into(shape, sizes[from] - first)) {
      return damaged_layout(name);
    }
    out.tensors.push_back({name, *dtype, shape});
    out.origins[name] = {from, first};
  }
  return Unit{};
}

Result<std::vector<weights::TensorRef>> tensors_in_file(const std::filesystem::path& path) {
  YETO_ASSIGN(const weights::SafetensorsFile file, weights::SafetensorsFile::open(path));
  std::vector<weights::TensorRef> out;
  for (const weights::TensorInfo& tensor : file.view().tensors()) {
    out.push_back({file, &tensor});
  }
  return out;
}

Status add_frozen(const std::vector<std::string>& names,
                  const std::vector<weights::TensorRef>& available, StoredLayout& out) {
  std::set<std::string> missing(names.begin(), names.end());
  for (const weights::TensorRef& tensor : available) {
    if (missing.erase(tensor.info->name) > 0) {
      out.tensors.push_back(*tensor.info);
      out.frozen.emplace(tensor.info->name, tensor);
    }
  }
  return missing.empty() ? Status(Unit{}) : damaged_layout(*missing.begin());
}

}  // namespace

Result<std::vector<weights::TensorRef>> tensors_in_base(const std::string& place,
                                                        const artifact::BasePart& base) {
  log(LogLevel::kInfo, "export", "reading the base model {}", place);
  YETO_ASSIGN(const weights::ModelFolder model, open_run_base(place, base));
  return model.tensors();
}

Result<weights::ModelFolder> open_run_base(const std::string& place,
                                           const artifact::BasePart& base) {
  YETO_ASSIGN(const std::filesystem::path folder, adapter::find_recorded_model(place, base));
  return weights::ModelFolder::open(folder);
}

Result<StoredLayout> take_stored_layout(const std::filesystem::path& folder,
                                        const std::vector<weights::TensorInfo>& trained,
                                        const artifact::BasePart& base,
                                        const std::string& base_place) {
  const std::filesystem::path layout = folder / artifact::kStoredLayout;
  const std::filesystem::path frozen = folder / artifact::kFrozenTensors;
  StoredLayout out;
  std::error_code problem;
  if (!std::filesystem::exists(layout, problem)) {
    return out;
  }
  YETO_ASSIGN(const std::string text, read_text_file(layout, weights::kMaxHeaderBytes));
  try {
    const auto json = with_sorted_keys(try_parse_json(text));
    YETO_TRY(add_trained(json.at("trained"), trained, out));
    const std::string place =
        base_place.empty()
            ? artifact::local_base_folder(base).value_or(json.at("base").get<std::string>())
            : base_place;
    YETO_ASSIGN(const std::vector<weights::TensorRef> available,
                std::filesystem::exists(frozen, problem) ? tensors_in_file(frozen)
                                                         : tensors_in_base(place, base));
    YETO_TRY(add_frozen(json.at("frozen").get<std::vector<std::string>>(), available, out));
  } catch (const Json::exception& error) {
    return damaged_layout(error.what());
  }
  std::filesystem::remove(layout, problem);
  std::filesystem::remove(frozen, problem);  // It stays mapped.
  return out;
}

}  // namespace yeto::exporting
