// SPDX-License-Identifier: Apache-2.0
// `yeto plot`: the loss curves of a run, drawn by the program that draws those of its delivery.
#include <string>
#include <vector>

#include "cli.h"
#include "verbs.h"
#include "yeto/base/process.h"
#include "yeto/fleet/run/commands.h"

namespace yeto::apps {

int run_plot(int argc, char** argv) {
  const VerbLine line = read_verb_line(config::kPlot, argc, argv);
  if (line.exit) {
    return *line.exit;
  }
  const Result<fleet::RunPaths> paths = open_registry().find(line.name);
  if (!paths) {
    return report(paths.error(), line.json);
  }
  Result<fleet::RunRecord> record = fleet::read_run_record(*paths);
  if (!record) {
    return report(record.error(), line.json);
  }
  // The Python that the run had may be gone.
  const Result<std::string> python = find_python();
  if (!python) {
    return report(python.error(), line.json);
  }
  record->programs.plot = {*python, "-m", "yeto.learner.plot"};
  return become(fleet::plot_argv(*record, *paths, line.values.text("out")));
}

}  // namespace yeto::apps
