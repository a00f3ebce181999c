// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/ops/results/find_result.h"

#include <algorithm>

#include "yeto/adapter/base_model.h"
#include "yeto/artifact/draft.h"
#include "yeto/artifact/send.h"
#include "yeto/base/format.h"
#include "yeto/data/rows/local_files.h"
#include "yeto/fleet/ops/follow/follow.h"
#include "yeto/fleet/ops/results/versions.h"
#include "yeto/fleet/view/run_look.h"

namespace yeto::fleet::ops {
namespace {

namespace fs = std::filesystem;

bool holds_result(const fs::path& folder) {
  constexpr const char* kFiles[] = {"yeto_manifest.json", "adapter_config.json", "config.json",
                                    "model_index.json"};
  return !folder.empty() && std::ranges::any_of(kFiles, [&](const char* name) {
    std::error_code error;
    return fs::is_regular_file(folder / name, error);
  });
}

Result<fs::path> download_result(std::string id) {
  if (Place(id).is_hub()) {
    id.erase(0, id.find_first_not_of(":/", id.find(':')));
  }
  YETO_ASSIGN(fs::path folder, adapter::fetch_result(id));
  if (!holds_result(folder)) {
    return fail(ErrorCode::kNotFound, "the Hub repository holds neither an adapter nor a model", id,
                "it needs adapter_config.json or config.json at its top level");
  }
  return folder;
}

Result<fs::path> result_of_run(const std::string& name, const RunPaths& paths,
                               const Context& context) {
  refresh_run(paths, context);
  const RunLook run = look_at(paths);
  const std::string delivered = run.state ? run.state->artifact : "";
  for (const fs::path& folder : {paths.artifacts(), fs::path(delivered)}) {
    if (holds_result(folder) && artifact::missing_weights(folder).empty()) {
      return folder;
    }
  }
  return fail(
      ErrorCode::kNotFound,
      strf("run {} is {} and has no result on this machine", name, run.state_text()), "",
      Place(delivered).is_hub() ? strf("pass {} instead", delivered)
      : Place(delivered).is_remote()
          ? strf("download it from {}", delivered)
          : strf("save its newest weights with yeto export {} --out DIR, and use that directory",
                 name));
}

// Nothing if the source is neither RUN nor RUN@VERSION.
std::optional<Result<fs::path>> find_in_runs(const std::string& source, const Context& context) {
  const std::string path = data::with_home(source);
  if (const Result<RunPaths> run = context.registry.find(path)) {
    return result_of_run(source, *run, context);
  }
  const std::size_t at = path.rfind('@');
  if (const Result<RunPaths> run = context.registry.find(path.substr(0, at))) {
    refresh_run(*run, context);
    return version_of_run(*run, path.substr(at + 1));
  }
  return std::nullopt;
}

}  // namespace

Result<std::string> find_parent_source(const std::string& source, const Context& context) {
  std::error_code problem;
  if (fs::exists(source, problem) && !fs::exists(RunPaths{source}.run_json(), problem)) {
    return source;
  }
  const std::optional<Result<fs::path>> found = find_in_runs(source, context);
  if (!found && source.find_first_of("/:") == source.npos) {
    return fail(ErrorCode::kNotFound,
                strf("--branch-from: {} is neither a run nor a folder or file", source), "",
                "yeto status lists the runs; or pass the folder of an adapter");
  }
  YETO_ASSIGN(const fs::path folder, found.value_or(fs::path(source)));
  return folder.string();
}

Result<fs::path> find_result(const std::string& source, const Context& context,
                             const std::string& version) {
  const std::string path = data::with_home(source);
  if (!version.empty()) {
    return find_in_runs(strf("{}@{}", source, version), context)
        .value_or(fail(ErrorCode::kNotFound,
                       strf("--version needs a run, and \"{}\" is none", source), "",
                       "yeto status lists the runs; or remove --version"));
  }
  if (holds_result(path)) {
    return fs::path(path);
  }
  if (const auto found = find_in_runs(source, context)) {
    return *found;
  }
  if (Place(source).is_hub() || adapter::is_hub_id(source)) {
    Result<fs::path> folder = download_result(source);
    if (!folder && !Place(source).is_hub()) {  // It may be a mistyped path.
      folder.error().what += strf("; there is no directory or run {} either", source);
    }
    return folder;
  }
  return fail(
      ErrorCode::kNotFound,
      strf("{} is neither a run, a directory with an adapter or a model, nor a Hub ID", source), "",
      "yeto status lists the runs; a directory needs adapter_config.json or config.json; a Hub ID "
      "is org/name or org/name@revision");
}

}  // namespace yeto::fleet::ops
