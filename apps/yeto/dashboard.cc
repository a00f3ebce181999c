// SPDX-License-Identifier: Apache-2.0
// `yeto dashboard`: finds the runs and lets Python serve or export the page. `yeto _view` is how
// that program asks for their status and logs.
#include <cstdlib>
#include <string>
#include <vector>

#include "verbs.h"
#include "yeto/base/format.h"
#include "yeto/base/process.h"
#include "yeto/base/terminal.h"
#include "yeto/config/commands.h"
#include "yeto/fleet/ops/follow/follow.h"
#include "yeto/fleet/ops/follow/mirror.h"
#include "yeto/fleet/view/comparison.h"
#include "yeto/fleet/view/overview.h"
#include "yeto/fleet/view/run_view.h"

namespace yeto::apps {
namespace {

constexpr std::int64_t kDashboardRuns = 200;

ops::Outcome<int> start_dashboard(const std::vector<std::string>& arguments) {
  return become_python({"-m", "yeto.report.dashboard", "--program=" + own_program()}, arguments);
}

ops::Outcome<int> serve_dashboard(const VerbLine& line) {
  std::vector<std::string> arguments = {"--port=" + line.values.text("port")};
  if (!line.name.empty()) {
    YETO_ASSIGN(const fleet::RunPaths paths, find_run(line));
    ops::refresh_run(paths, terminal(), true);
    arguments.push_back(paths.root.string());
  } else if (line.values.given("control-store")) {
    return fail(ErrorCode::kUsage, "--control-store needs the name of a run", "",
                "yeto dashboard serve NAME --control-store URL");
  }
  return start_dashboard(arguments);
}

ops::Outcome<int> export_dashboard(const VerbLine& line) {
  std::vector<std::string> arguments = {"--out=" + line.values.text("out")};
  std::vector<std::string> names = line.values.list("compare");
  names.insert(names.begin(), line.name);
  for (const std::string& name : names) {
    YETO_ASSIGN(const fleet::RunPaths paths, ops::find_run(name, line.values, open_registry()));
    ops::refresh_run(paths, terminal(), true);
    arguments.push_back(paths.root.string());
  }
  return start_dashboard(arguments);
}

ops::Outcome<int> mirror_dashboard(const VerbLine& line) {
  YETO_ASSIGN(const fleet::RunPaths copy, ops::mirror_run(line.name, line.values, terminal()));
  print_out(strf("{} is up to date\n", copy.root.string()));
  return 0;
}

}  // namespace

int run_dashboard(int argc, char** argv) {
  return run_subcommand("dashboard", config::dashboard_overview_text, argc, argv,
                        {{config::kDashboardServe, serve_dashboard},
                         {config::kDashboardExport, export_dashboard},
                         {config::kDashboardMirror, mirror_dashboard}});
}

// Without arguments, the recent runs. With FOLDER, that run. With FOLDER LINES [ISLAND|none], the
// last lines of all logs, of one island's, or of those of no island. With --compare
// FOLDER..., their comparison. It only reads local files.
int run_view(int argc, char** argv) {
  if (argc < 2) {
    print_answer(overview_json(recent_runs(open_registry(), kDashboardRuns).runs));
    return 0;
  }
  if (std::string_view(argv[1]) == "--compare") {
    std::vector<fleet::RunPaths> runs;
    for (int i = 2; i < argc; ++i) {
      runs.push_back({argv[i]});
    }
    print_answer(comparison_json(fleet::compare_runs(runs)));
    return 0;
  }
  if (argc == 2) {  // The Python API may pass a name.
    const fleet::RunPaths given{argv[1]};
    print_answer(overview_json(
        given.root.has_parent_path() ? given : open_registry().find(argv[1]).value_or(given)));
    return 0;
  }
  fleet::LogFilter filter;
  filter.tail = std::strtoul(argv[2], nullptr, 10);
  if (argc > 3 && std::string_view(argv[3]) == "none") {
    filter.learner = filter.provision = false;
  } else if (argc > 3) {
    filter.island = std::strtol(argv[3], nullptr, 10);
    filter.controller = filter.syncer = false;
  }
  const auto print = [](const fleet::LogSource& source, std::string_view line) {
    print_answer(log_line_json(source, line) + "\n");
  };
  fleet::LogReader logs({argv[1]}, filter);
  logs.read(print);
  logs.finish(print);
  return 0;
}

}  // namespace yeto::apps
