// SPDX-License-Identifier: Apache-2.0
#include "yeto/adapter/merge_report.h"

#include "yeto/artifact/usage.h"
#include "yeto/base/capture.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"

namespace yeto::adapter {

Result<LogitCheck> check_logits(const std::string& python, const MergeJob& job,
                                const MergeOptions& options, std::int64_t prompts) {
  std::vector<std::string> words = {python,
                                    "-m",
                                    "yeto.tasks.causal_lm.compare",
                                    "--base=" + job.base.path().string(),
                                    "--adapter=" + options.adapter.string(),
                                    "--merged=" + options.out.string(),
                                    strf("--prompts={}", prompts)};
  YETO_ASSIGN(const Captured run, run_captured(std::move(words)));
  if (run.exit != 0) {
    return fail(
        ErrorCode::kSetup,
        strf("the merged model was written, but its logits could not be compared:\n{}", run.err),
        options.out.string());
  }
  try {
    const Json json = parse_json(run.out);
    const auto if_known = [&](const char* key) {
      return json.at(key).is_null() ? std::nullopt : std::optional(json.at(key).get<double>());
    };
    return LogitCheck{json.at("prompts"),         json.at("tokens"),
                      json.at("largest"),         json.at("mean"),
                      json.at("equal_argmax"),    if_known("effect_kept"),
                      if_known("relative_error"), json.at("passed")};
  } catch (const Json::exception& problem) {
    return fail(ErrorCode::kProtocol,
                std::string("cannot parse the result of the logit comparison: ") + problem.what());
  }
}

Status check_verdict(const MergeReport& report) {
  if (!report.check || report.check->passed) {
    return Unit{};
  }
  return fail(ErrorCode::kModel,
              "the merged model was written, but it does not behave like base model plus adapter",
              report.folder,
              report.merge.tied == "both" ? "merge again without --tied both"
              : report.merge.rounding == "nearest"
                  ? "merge again with --rounding stochastic"
                  : "serve the adapter itself, or merge and serve with --dtype fp32");
}

std::string merge_text(const MergeJob& job, const MergeReport& report) {
  std::string out;
  for (const std::string& note : job.notes) {
    out += strf("note: {}\n", note);
  }
  std::string tensors =
      strf("{} of {} tensors {} by the adapter; {} merged, {} replaced", job.plan.changed(),
           job.plan.tensors.size(), report.written ? "changed" : "to be changed", job.plan.merged,
           job.plan.replaced);
  if (job.whole_model) {
    tensors = strf("{} tensors {} from a whole model", job.plan.tensors.size(),
                   report.written ? "copied" : "to be copied");
  }
  out += strf("{}: {}; {} of {} in {} file{}\n", report.folder, tensors,
              human_bytes(static_cast<double>(job.bytes)), dtype_word(job.dtype), job.shards.size(),
              job.shards.size() == 1 ? "" : "s");
  if (const artifact::MergePart& merge = report.merge; merge.rounding) {
    out += rounding_text(*merge.rounding, merge.update_kept, merge.rounding_noise) + "\n";
  }
  if (report.signer) {
    out += strf("signed by the key {}\n", hex(*report.signer));
  }
  if (report.check) {
    out += strf(
        "logits compared with base + adapter on {} prompts: max difference {:.2g}, mean {:.2g}; "
        "same top token at {:.1f} % of {} positions\n",
        report.check->prompts, report.check->largest, report.check->mean,
        100 * report.check->equal_argmax, report.check->tokens);
    out += strf("check {}: ", report.check->passed ? "passed" : "failed");
    if (report.check->effect_kept && report.check->relative_error) {
      out += strf(
          "{:.0f} % of the adapter's effect on the logits is kept; the error is {:.2f} times "
          "that effect\n",
          100 * *report.check->effect_kept, *report.check->relative_error);
    } else {
      out += "the adapter has no measurable effect on these prompts\n";
    }
  }
  if (report.written && (!report.check || report.check->passed)) {
    out += artifact::serving_lines(report.folder, "");
  }
  if (report.gguf) {
    out += report.gguf->text;
  }
  return out;
}

std::string merge_json(const MergeJob& job, const MergeReport& report) {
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
              {"changed", job.plan.changed()},
              {"merged", job.plan.merged},
              {"replaced", job.plan.replaced},
              {"bytes", job.bytes},
              {"dtype", dtype_word(job.dtype)},
              {"files", std::move(files)},
              {"trained_on", or_null(merge.trained_on)},
              {"merged_into", or_null(merge.merged_into)},
              {"tied", or_null(job.plan.tied)},
              {"rounding", or_null(report.merge.rounding)},
              {"update_kept", or_null(report.merge.update_kept)},
              {"rounding_noise", or_null(report.merge.rounding_noise)},
              {"signer", report.signer ? Json(hex(*report.signer)) : Json()},
              {"notes", job.notes},
              {"gguf", report.gguf ? parse_json(report.gguf->json) : Json()},
              {"check", nullptr}};
  if (report.check) {
    out["check"] = {{"prompts", report.check->prompts},
                    {"tokens", report.check->tokens},
                    {"largest", report.check->largest},
                    {"mean", report.check->mean},
                    {"equal_argmax", report.check->equal_argmax},
                    {"effect_kept", or_null(report.check->effect_kept)},
                    {"relative_error", or_null(report.check->relative_error)},
                    {"passed", report.check->passed}};
  }
  return json_document(out);
}

}  // namespace yeto::adapter
