// SPDX-License-Identifier: Apache-2.0
#include "yeto/adapter/gguf.h"

#include "yeto/artifact/draft.h"
#include "yeto/base/capture.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/bridge/rpc.h"

namespace yeto::adapter {
namespace {

// A Bridge would send the progress messages to the log, and not to the user.
Result<Json> call_gguf_helper(const GgufOptions& options, std::string_view method,
                              const Json& params) {
  YETO_ASSIGN(const std::string request, bridge::request_line(1, method, compact_json(params)));
  YETO_ASSIGN(const Captured run,
              run_captured({options.python, "-P", "-m", "yeto.gguf", request}, options.on_message,
                           [&] { return !options.cancelled(); }));
  if (options.cancelled()) {
    return fail(ErrorCode::kClosed, "--gguf was interrupted");
  }
  if (run.exit != 0) {
    return fail(ErrorCode::kSetup, strf("the Python process of --gguf exited with {}", run.exit),
                options.python, "if it ran out of memory in the comparison, add --gguf-check 0");
  }
  YETO_ASSIGN(const std::string result, bridge::parse_reply(run.out, 1));
  return parse_json(result);
}

std::filesystem::path gguf_folder_beside(const std::filesystem::path& merged) {
  std::filesystem::path path = merged.lexically_normal();
  if (path == ".") {
    path = std::filesystem::current_path();
  }
  return (path.has_filename() ? path : path.parent_path()).string() + "-gguf";
}

}  // namespace

Result<GgufReport> plan_gguf(const MergeJob& job, const MergeOptions& merge,
                             const GgufOptions& options) {
  const std::filesystem::path folder = gguf_folder_beside(merge.out);
  YETO_TRY(artifact::check_target(folder));
  const Json request = {{"type", options.type},
                        {"llama_cpp", options.llama_cpp},
                        {"prompts", options.prompts},
                        {"source", merge.adapter.string()},
                        {"base", job.whole_model ? "" : job.base.path().string()},
                        {"merged", merge.out.string()},
                        {"folder", folder.string()},
                        {"merged_bytes", job.bytes},
                        {"merged_dtype", dtype_word(job.dtype)}};
  YETO_ASSIGN(const Json reply, call_gguf_helper(options, "plan", Json{{"request", request}}));
  const std::uint64_t merged_bytes = merge.resume ? 0 : job.bytes;  // It may be nearly complete.
  YETO_TRY(artifact::check_room(folder, merged_bytes + reply.at("bytes").get<std::uint64_t>()));
  return GgufReport{folder, compact_json(reply.at("plan")), compact_json(reply.at("report")),
                    text_in(reply, "text")};
}

Result<GgufReport> write_gguf(GgufReport planned, const GgufOptions& options) {
  YETO_ASSIGN(artifact::Draft draft, artifact::Draft::begin(planned.folder));
  Json params = parse_json(planned.plan);
  params["draft"] = draft.folder().string();
  YETO_ASSIGN(const Json written, call_gguf_helper(options, "write", params));
  YETO_TRY(draft.place());
  YETO_ASSIGN(const Json reply, call_gguf_helper(options, "check", written));
  planned.json = compact_json(reply.at("report"));
  planned.text = text_in(reply, "text");
  return planned;
}

}  // namespace yeto::adapter
