// SPDX-License-Identifier: Apache-2.0
// `yeto plot`: the loss curves of a run, drawn by the program that draws those of its delivery.
#include <string>

#include "verbs.h"
#include "yeto/fleet/run/commands.h"

namespace yeto::apps {

ops::Outcome<int> run_plot(const VerbLine& line) {
  YETO_ASSIGN(const fleet::RunPaths paths, open_registry().find(line.name));
  YETO_ASSIGN(fleet::RunRecord record, fleet::read_run_record(paths));
  YETO_ASSIGN(record.programs, fleet::own_programs());  // The Python that the run had may be gone.
  return become(fleet::plot_argv(record, paths, line.values.text("out")));
}

}  // namespace yeto::apps
