// SPDX-License-Identifier: Apache-2.0
#include "yeto/adapter/text_files.h"

#include "yeto/artifact/manifest.h"

namespace yeto::adapter {

namespace fs = std::filesystem;

Result<std::vector<std::string>> unlisted_text_files(const fs::path& folder) {
  std::vector<std::string> names;
  if (std::error_code error; !fs::exists(folder / artifact::kManifestName, error)) {
    return names;
  }
  YETO_ASSIGN(const artifact::Manifest manifest, artifact::read_manifest(folder));
  YETO_ASSIGN(const TextFiles files, TextFiles::read(folder));
  for (const auto& [name, text] : files.texts) {
    if (!manifest.files.contains(name)) {
      names.push_back(name);
    }
  }
  return names;
}

}  // namespace yeto::adapter
