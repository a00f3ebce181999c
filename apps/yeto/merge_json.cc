// SPDX-License-Identifier: Apache-2.0
#include "merge.h"
#include "yeto/base/json_impl.h"

namespace yeto::apps {
namespace {

using Json = nlohmann::ordered_json;


}  // namespace

Result<LogitCheck> parse_check(const std::string& text) {
  try {
    const Json json = Json::parse(text);
    return LogitCheck{json.at("prompts"), json.at("tokens"), json.at("largest"), json.at("mean"),
                      json.at("equal_argmax")};
  } catch (const Json::exception& problem) {
    return fail(ErrorCode::kProtocol,
                std::string("the comparison gave no figures: ") + problem.what());
  }
}

std::string merge_json(const MergeReport& report) {
  const adapter::MergeJob& job = *report.job;
  const artifact::MergePart& merge = *job.manifest.merge;
  Json files = Json::array();
  for (const weights::Shard& shard : job.shards) {
    files.push_back(shard.name);
  }
  Json out = {{"schema", "yeto.merge/1"},
              {"folder", report.folder},
              {"written", report.written},
              {"base", job.base.path().string()},
              {"tensors", job.plan.tensors.size()},
              {"changed", job.plan.changed},
              {"bytes", job.bytes},
              {"dtype", adapter::dtype_word(job.dtype)},
              {"files", std::move(files)},
              {"trained_on", or_null(merge.trained_on)},
              {"merged_into", or_null(merge.merged_into)},
              {"tied", job.plan.tied.empty() ? Json() : Json(job.plan.tied)},
              {"signer", report.signer ? Json(hex(*report.signer)) : Json()},
              {"notes", job.notes},
              {"check", nullptr}};
  if (report.check) {
    out["check"] = {{"prompts", report.check->prompts},
                    {"tokens", report.check->tokens},
                    {"largest", report.check->largest},
                    {"mean", report.check->mean},
                    {"equal_argmax", report.check->equal_argmax}};
  }
  return out.dump(2, ' ', false, Json::error_handler_t::replace) + "\n";
}

}  // namespace yeto::apps
