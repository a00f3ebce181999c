// SPDX-License-Identifier: Apache-2.0
#include <algorithm>

#include "yeto/adapter/base_model.h"
#include "yeto/base/json_impl.h"
#include "yeto/bridge/bridge.h"

namespace yeto::adapter {
namespace {

namespace fs = std::filesystem;

constexpr Nanos kTimeout = 24 * (3600 * kSecond);  // for a large model on a slow line

Result<fs::path> fetch_model(const std::string& id, const std::string& revision) {
  bridge::Bridge hub({"hub", {}});
  const Json asked = {{"id", id}, {"revision", revision}};
  YETO_ASSIGN(const std::string text, hub.call("model", asked.dump(), kTimeout));
  const Json answer = try_parse_json(text);
  const Json path = answer.is_object() ? answer.value("path", Json()) : Json();
  if (!path.is_string()) {
    return fail(ErrorCode::kProtocol,
                "the Python helper process did not return the download folder", id);
  }
  return fs::path(path.get<std::string>());
}

}  // namespace

Result<fs::path> find_model(const std::string& place) {
  std::error_code error;
  if (fs::is_directory(place, error)) {
    return fs::path(place);
  }
  const std::size_t at = place.find('@');
  const std::string id = place.substr(0, at);
  const bool is_path = place.find_first_of("./~") == 0 || fs::exists(place, error);
  if (is_path || std::count(id.begin(), id.end(), '/') != 1) {
    return fail(ErrorCode::kNotFound,
                place.empty() ? "the adapter does not record its base model"
                              : "the base model was not found",
                place, "pass its folder or Hub id with --base PATH");
  }
  return fetch_model(id, at == std::string::npos ? "" : place.substr(at + 1));
}

}  // namespace yeto::adapter
