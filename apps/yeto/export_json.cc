// SPDX-License-Identifier: Apache-2.0
#include "export.h"
#include "yeto/base/json_impl.h"

namespace yeto::apps {

using Json = nlohmann::ordered_json;

std::string export_json(const ExportReport& report) {

  const auto text_or_null = [](const std::string& text) {
    return text.empty() ? Json() : Json(text);
  };
  const artifact::Manifest& manifest = report.manifest;
  return Json{{"schema", "yeto.export/1"},
              {"kind", manifest.kind},
              {"run_id", text_or_null(manifest.run.id.value_or(""))},
              {"global_step", manifest.run.global_step ? Json(*manifest.run.global_step) : Json()},
              {"tree_sha256", manifest.tree_sha256 ? Json(hex(*manifest.tree_sha256)) : Json()},
              {"folder", text_or_null(report.folder)},
              {"sent", text_or_null(report.sent)},
              {"notes", report.notes}}
             .dump(2, ' ', false, Json::error_handler_t::replace) +
         "\n";
}

}  // namespace yeto::apps
