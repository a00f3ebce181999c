// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/json_impl.h"
#include "yeto/data/traces/convert.h"

namespace yeto::data {
namespace {

Json counts_json(const TraceCounts& counts) {
  return {{"rows", counts.rows},
          {"messages", counts.messages},
          {"calls", counts.calls},
          {"dropped", Json(counts.dropped)},
          {"noted", Json(counts.noted)},
          {"redacted", Json(counts.redacted)},
          {"encrypted_reasoning", counts.encrypted},
          {"without_prompt", counts.without_prompt},
          {"without_tools", counts.without_tools},
          {"bad_lines", counts.bad_lines}};
}

}  // namespace

std::string report_json(const TracesReport& report) {
  Json files = Json::array();
  for (const TraceFileReport& file : report.files) {
    Json one{{"file", file.name}, {"format", file.format}};
    one.update(counts_json(file.counts));
    one["first_bad_lines"] = file.counts.first_bad_lines;
    files.push_back(std::move(one));
  }
  Json out{{"schema", "yeto.traces/1"}};
  out.update(counts_json(report.total));
  out["tools"] = {{"given", report.tools.given},
                  {"known", report.tools.known},
                  {"inferred", report.tools.inferred}};
  out["files"] = std::move(files);
  return json_document(out);
}

}  // namespace yeto::data
