// SPDX-License-Identifier: Apache-2.0
#include <algorithm>

#include "yeto/artifact/best.h"
#include "yeto/artifact/versions.h"
#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/store/snapshots.h"

namespace yeto::artifact {
namespace {

namespace fs = std::filesystem;

std::optional<std::int64_t> other_number(const Manifest& manifest, const char* part,
                                         const char* key) {
  const auto found = manifest.others.find(part);
  if (found == manifest.others.end()) {
    return std::nullopt;
  }
  return whole_number<std::int64_t>(member(try_parse_json(found->second.text), key));
}

}  // namespace

std::optional<std::int64_t> step_of(const Manifest& manifest) {
  if (manifest.others.contains("rl") || !manifest.run.global_step) {
    return other_number(manifest, "rl", "rounds");
  }
  return static_cast<std::int64_t>(*manifest.run.global_step);
}

fs::path versions_folder(const fs::path& run) { return run / "versions"; }

fs::path version_folder(const fs::path& run, std::int64_t step) {
  return versions_folder(run) / store::snapshot_name(step);
}

std::vector<std::int64_t> saved_steps(const fs::path& run) {
  std::vector<std::int64_t> steps;
  std::error_code problem;
  for (const auto& entry : fs::directory_iterator(versions_folder(run), problem)) {
    const std::string name = entry.path().filename();
    const std::int64_t step = std::atoll(name.substr(name.find('-') + 1).c_str());
    if (name == store::snapshot_name(step) && fs::exists(entry.path() / kManifestName, problem)) {
      steps.push_back(step);
    }
  }
  std::ranges::sort(steps, std::greater());
  return steps;
}

std::optional<fs::path> find_saved(const fs::path& run, const std::string& version) {
  for (const std::int64_t step : saved_steps(run)) {
    if (version == std::to_string(step)) {
      return version_folder(run, step);
    }
  }
  const std::optional<BestVersion> best = find_best(run);
  if (best && (version == "best" || (best->step && version == std::to_string(*best->step)))) {
    return best->folder;
  }
  return std::nullopt;
}

void mark_as_best(Manifest& manifest, std::int64_t last_step) {
  manifest.others["best_of"].text = Json{{"trained_step", last_step}}.dump();
}

std::optional<std::int64_t> last_step_of_best(const Manifest& manifest) {
  return other_number(manifest, "best_of", "trained_step");
}

std::string best_result_text(std::optional<std::int64_t> step, std::int64_t last_step) {
  return strf("the result is the run's best version, from {} of {}",
              step ? strf("step {}", *step) : "an unknown step", last_step);
}

std::string best_result_text(const Manifest& manifest) {
  const auto last_step = last_step_of_best(manifest);
  return last_step ? best_result_text(step_of(manifest), *last_step) : "";
}

}  // namespace yeto::artifact
