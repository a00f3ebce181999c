// SPDX-License-Identifier: Apache-2.0
// `yeto compare`: which of several runs has the best result.
#include <unistd.h>

#include <algorithm>

#include "verbs.h"
#include "yeto/base/terminal.h"
#include "yeto/fleet/ops/follow/follow.h"
#include "yeto/fleet/run/ulid.h"
#include "yeto/fleet/view/comparison.h"

namespace yeto::apps {
namespace {

// A delivered folder stands for its run.
std::string run_name(const std::string& word, const fleet::Registry& registry) {
  const artifact::RunPart run = artifact::read_manifest(word).value_or(artifact::Manifest{}).run;
  const bool is_result = run.name && run.id && !registry.find(word);
  return is_result ? strf("{}.{}", *run.name, fleet::run6(*run.id)) : word;
}

// A name that is repeated means the next older run that has it, if there is one.
fleet::RunPaths next_of_that_name(const fleet::RunPaths& newest,
                                  const std::vector<fleet::RunPaths>& taken,
                                  const fleet::Registry& registry) {
  const auto is_free = [&](const fleet::RunPaths& run) {
    return run.root.stem() == newest.root.stem() &&
           std::ranges::count(taken, run.root, &fleet::RunPaths::root) == 0;
  };
  if (is_free(newest)) {
    return newest;
  }
  const std::vector<fleet::RunPaths> all = registry.list();
  const auto older = std::find_if(all.rbegin(), all.rend(), is_free);
  return older == all.rend() ? newest : *older;
}

}  // namespace

ops::Outcome<int> run_compare(const VerbLine& line) {
  constexpr std::size_t kNewestRuns = 10;
  const fleet::Registry registry = open_registry();
  std::vector<fleet::RunPaths> runs;
  for (const std::string& name : line.words) {
    YETO_ASSIGN(const fleet::RunPaths run,
                ops::find_run(run_name(name, registry), line.values, registry));
    runs.push_back(next_of_that_name(run, runs, registry));
  }
  for (const fleet::RunPaths& paths : runs) {
    ops::refresh_run(paths, terminal());
  }
  if (runs.empty()) {
    runs = registry.list();
    std::ranges::reverse(runs);
    runs.resize(std::min(runs.size(), kNewestRuns));
  }
  if (runs.empty()) {
    return fail(ErrorCode::kNotFound, "there are no runs to compare", registry.dir().string(),
                "start one with yeto launch, or name the folders of runs");
  }
  const fleet::Comparison comparison = fleet::compare_runs(runs);
  print_answer(line.json ? comparison_json(comparison)
                         : comparison_text(comparison, terminal_columns(STDOUT_FILENO)));
  for (const fleet::ComparedRun& run : comparison.runs) {
    for (const std::string& warning : run.status.warnings) {
      print_err(strf("warning: {}\n", warning));
    }
  }
  return 0;
}

}  // namespace yeto::apps
