// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/json_text.h"

#include "yeto/base/files.h"
#include "yeto/base/format.h"

namespace yeto {

bool nested_too_deeply(std::string_view json) {
  int depth = 0;
  bool in_string = false;
  for (std::size_t i = 0; i < json.size(); ++i) {
    const char c = json[i];
    if (c == '"') {
      in_string = !in_string;
    } else if (in_string) {
      i += c == '\\' ? 1 : 0;
    } else if ((c == ']' || c == '}') && depth > 0) {
      --depth;
    } else if ((c == '[' || c == '{') && ++depth > kJsonDepthMax) {
      return true;
    }
  }
  return false;
}

Result<std::string> read_json_text(const std::filesystem::path& path, std::size_t max_bytes) {
  Result<std::string> text = read_text_file(path, max_bytes);
  if (text && nested_too_deeply(*text)) {
    return fail(ErrorCode::kConfig,
                strf("the JSON is nested too deeply: more than {} levels", kJsonDepthMax),
                path.string(), "the file is probably damaged; use another copy of it");
  }
  return text;
}

}  // namespace yeto
