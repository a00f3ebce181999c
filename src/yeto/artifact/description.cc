// SPDX-License-Identifier: Apache-2.0
#include "yeto/artifact/description.h"

#include <string>

#include "yeto/artifact/paths.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/weights/safetensors.h"

namespace yeto::artifact {

namespace fs = std::filesystem;

bool export_needs_base(const fs::path& description) {
  const Result<weights::SafetensorsFile> file = weights::SafetensorsFile::open(description);
  return file && file->view().find(kStoredLayout) != nullptr &&
         file->view().find(kFrozenTensors) == nullptr;
}

Result<Manifest> unpack_description(ByteView bytes, std::string_view where,
                                    const fs::path& folder) {
  const auto damaged = [&](const std::string& what) {
    return fail(ErrorCode::kDamaged, "the description of the run is damaged: " + what,
                std::string(where), "use another checkpoint of the run");
  };
  const Result<weights::SafetensorsView> view = weights::SafetensorsView::parse(bytes, where);
  if (!view) {
    return damaged(view.error().what);
  }
  const auto schema = view->metadata().find("schema");
  if (schema == view->metadata().end() || schema->second != kDescriptionSchema) {
    return fail(ErrorCode::kNotInBuild, "the description of the run has an unsupported schema",
                std::string(where), strf("this build reads {}", kDescriptionSchema));
  }
  const weights::TensorInfo* const own = view->find(kManifestName);
  if (own == nullptr) {
    return damaged(strf("it has no {}", kManifestName));
  }
  const ByteView text = view->bytes(*own);
  YETO_ASSIGN(Manifest manifest,
              manifest_from_json({reinterpret_cast<const char*>(text.data()), text.size()}, where));
  for (const weights::TensorInfo& file : view->tensors()) {
    if (&file == own) {
      continue;
    }
    if (!is_inside(file.name)) {
      return damaged(strf("{} is not a valid path inside an artifact", file.name));
    }
    std::error_code problem;
    fs::create_directories((folder / file.name).parent_path(), problem);
    YETO_TRY(write_file_atomic(folder / file.name, view->bytes(file)));
  }
  return manifest;
}

}  // namespace yeto::artifact
