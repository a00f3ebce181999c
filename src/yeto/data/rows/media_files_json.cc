// SPDX-License-Identifier: Apache-2.0
#include <algorithm>

#include "yeto/base/bytes.h"
#include "yeto/base/json_impl.h"
#include "yeto/bridge/bridge.h"
#include "yeto/data/rows/media_files.h"

namespace yeto::data {

// Paths travel as hex digits, because they need not be UTF-8.
Status add_configured_files(const std::filesystem::path& config, Source& source) {
  bridge::Bridge python({"dataset-config", {}});
  const Json params = {{"path", hex(as_bytes_view(config.native()))}};
  YETO_ASSIGN(const std::string reply, python.call("files", params.dump(), 600 * kSecond));
  const auto found = try_parse_json(reply);
  YETO_CHECK(found.contains("names"), "the bridge lists names");
  for (const Json& digits : found["names"]) {
    const auto bytes = from_hex(digits.get<std::string>());
    YETO_CHECK(bytes.has_value(), "names are hex digits");
    SourceFile& file = source.files.emplace_back();
    std::ranges::transform(*bytes, std::back_inserter(file.name),
                           [](auto byte) { return static_cast<char>(byte); });
    file.path = (config.parent_path() / file.name).lexically_normal();
  }
  return Unit{};
}

}  // namespace yeto::data
