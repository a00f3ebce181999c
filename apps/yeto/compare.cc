// SPDX-License-Identifier: Apache-2.0
// `yeto compare`: which of several runs has the best result.
#include <unistd.h>

#include <algorithm>

#include "verbs.h"
#include "yeto/base/terminal.h"
#include "yeto/fleet/ops/follow/follow.h"
#include "yeto/fleet/view/comparison.h"

namespace yeto::apps {

ops::Outcome<int> run_compare(const VerbLine& line) {
  constexpr std::size_t kNewestRuns = 10;
  const fleet::Registry registry = open_registry();
  std::vector<fleet::RunPaths> runs;
  for (const std::string& name : line.words) {
    YETO_ASSIGN(runs.emplace_back(), ops::find_run(name, line.values, registry));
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
