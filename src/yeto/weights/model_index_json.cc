// SPDX-License-Identifier: Apache-2.0
// model.safetensors.index.json: {"metadata": {"total_size": n}, "weight_map": {tensor: file}}.
#include <set>

#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/json_text.h"
#include "yeto/weights/model_folder.h"

namespace yeto::weights {
namespace {

constexpr int kMapDepth = 2;  // of the keys of weight_map

tl::unexpected<Error> bad_index(std::string what, const std::filesystem::path& path) {
  return fail(ErrorCode::kModel, "the index of the weights is damaged: " + std::move(what),
              path.string(), "download the model again");
}

}  // namespace

Result<WeightMap> read_index(const std::filesystem::path& path) {
  YETO_ASSIGN(const std::string text, read_json_text(path));
  std::set<std::string> names;
  std::string twice;
  // The parser itself would keep the last one of two without a word.
  const auto watch = [&](int depth, Json::parse_event_t event, Json& parsed) {
    if (event == Json::parse_event_t::key && depth == kMapDepth &&
        !names.insert(parsed.get<std::string>()).second) {
      twice = parsed.get<std::string>();
    }
    return true;
  };
  const Json index = try_parse_json(text, watch);
  if (!twice.empty()) {
    return bad_index(strf("it lists the tensor {} twice", twice), path);
  }
  const Json map = index.is_object() ? index.value("weight_map", Json()) : Json();
  if (!map.is_object() || map.empty()) {
    return bad_index("it lists no weights", path);
  }
  WeightMap out;
  for (const auto& [tensor, file] : map.items()) {
    if (!file.is_string()) {
      return bad_index(strf("it lists no file for the tensor {}", tensor), path);
    }
    out.emplace(tensor, file.get<std::string>());
  }
  return out;
}

std::string index_text(const WeightMap& map, std::uint64_t total_size) {
  const Json index = {{"metadata", {{"total_size", total_size}}}, {"weight_map", map}};
  return json_document(index);
}

}  // namespace yeto::weights
