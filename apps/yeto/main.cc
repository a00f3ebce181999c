// SPDX-License-Identifier: Apache-2.0
// `yeto`: finds the verb and calls it. A program called yeto-VERB is `yeto VERB`.
#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <exception>
#include <set>
#include <string>
#include <string_view>

#include "cli.h"
#include "verbs.h"
#include "yeto/base/format.h"
#include "yeto/base/home.h"
#include "yeto/base/terminal.h"
#include "yeto/base/words.h"
#include "yeto/config/commands.h"
#include "yeto/config/flags.h"
#include "yeto/config/hints.h"
#include "yeto/fleet/ops/follow/head_takeover.h"
#include "yeto/fleet/run/registry.h"

namespace yeto::apps {
namespace {

// For bash's `complete -C`, which gives the line and the cursor's place in the environment.
int run_complete(int, char**) {
  const char* const line = std::getenv("COMP_LINE");
  const char* const point = std::getenv("COMP_POINT");
  if (line == nullptr || point == nullptr) {
    return report(Error{ErrorCode::kUsage, "this command is for shell completion", "",
                        "complete -o default -C 'yeto _complete' yeto"},
                  false);
  }
  const std::string_view typed = std::string_view(line).substr(0, std::strtoul(point, nullptr, 10));
  for (const std::string& word : config::completions(typed)) {
    std::puts(word.c_str());
  }
  const std::vector<std::string> words = split(typed, ' ');
  if (words.size() > 2 && words[1] == "compare" && words[words.size() - 2] != "-o") {
    std::set<std::string> names;
    for (const fleet::RunPaths& paths : open_registry().list()) {
      const std::string name = paths.root.stem();
      if (name.starts_with(words.back()) && names.insert(name).second) {
        print_out(name + "\n");
      }
    }
  }
  return 0;
}

// For scripts on a host: runs the Python that a node would use there.
int run_python(int argc, char** argv) {
  return exit_code(become_python({}, {argv + 1, argv + argc}), false);
}

template <config::Verb verb, Command command>
int parsed(int argc, char** argv) {
  return run_command(verb, argc, argv, command);
}

struct VerbRow {
  std::string_view name;
  int (*run)(int argc, char** argv);
};

constexpr VerbRow kVerbs[] = {
    {"launch", run_launch},
    {"status", parsed<config::kStatus, run_status>},
    {"compare", parsed<config::kCompare, run_compare>},
    {"logs", parsed<config::kLogs, run_logs>},
    {"dashboard", run_dashboard},
    {"stop-run", parsed<config::kStopRun, run_stop_run>},
    {"down", parsed<config::kDown, run_down>},
    {"ssh", parsed<config::kShell, run_ssh>},
    {"syncer", run_syncer},
    {"learner", run_learner},
    {"sim", parsed<config::kSim, run_sim>},
    {"data", run_data},
    {"rl", run_rl},
    {"rl-export", parsed<config::kRlExport, run_rl_export>},
    {"rl-ssh", run_rl_ssh},
    {"stage1", parsed<config::kStage1, run_stage1>},
    {"diffusion", run_diffusion},
    {"diffusion-sample", parsed<config::kDiffusionSample, run_diffusion_sample>},
    {"diffusion-export", parsed<config::kDiffusionExport, run_diffusion_export>},
    {"sample-diffusion", parsed<config::kSampleRemote, run_sample_remote>},
    {"chat", parsed<config::kChat, run_chat>},
    {"eval", parsed<config::kEval, run_eval>},
    {"generate", parsed<config::kGenerate, run_generate>},
    {"serve", parsed<config::kServe, run_serve>},
    {"merge", parsed<config::kMerge, run_merge>},
    {"sign", parsed<config::kSign, run_sign>},
    {"verify", parsed<config::kVerify, run_verify>},
    {"plot", parsed<config::kPlot, run_plot>},
    {"shape", parsed<config::kShape, run_shape>},
    {"export", parsed<config::kExport, run_export>},
    {"codex-traces", parsed<config::kCodexTraces, run_codex_traces>},
    {"_complete", run_complete},
    {"_controller", run_controller},
    {"_finish", run_finish},
    {"_python", run_python},
    {"_send", run_send},
    {"_upload", run_upload},
    {"_node", run_node},
    {"_follow", run_follow},
    {"_view", run_view},
    {"join", run_join},
    {"sweep", parsed<config::kSweep, run_sweep>},
    {"doctor", parsed<config::kDoctor, run_doctor>},
};

const VerbRow* find_verb(std::string_view name) {
  const auto* found = std::ranges::find(kVerbs, name, &VerbRow::name);
  return found == std::end(kVerbs) ? nullptr : found;
}

int unknown_verb(int argc, char** argv) {
  const std::string word = argv[1];
  config::FlagError error;
  if (word.starts_with("-")) {
    error.what = "the command is missing";
    error.hints = {"did you mean yeto launch " + joined({argv + 1, argv + argc}),
                   "yeto --help lists the commands"};
  } else {
    error.what = strf("yeto has no command \"{}\"", word);
    error.hints = {config::hint_for_command(word)};
  }
  return report(error, false);
}

int run_verb(const VerbRow& row, int argc, char** argv) {
  // Installers and users create these with the default mode.
  for (const auto& folder : {yeto_home(), yeto_home() / "cache", fleet::Registry::default_dir()}) {
    make_private(folder);
  }
  if (!row.name.starts_with('_') && row.name != "syncer" && row.name != "learner") {
    ops::restart_followers(terminal());
  }
  return row.run(argc, argv);
}

int dispatch(int argc, char** argv) {
  // argv[0] may carry the verb: yeto-syncer, yeto-learner.
  const std::string program = split(argv[0], '/').back();
  if (program.starts_with("yeto-")) {
    if (const VerbRow* row = find_verb(program.substr(5))) {
      return run_verb(*row, argc, argv);
    }
  }
  const std::string_view word = argc < 2 ? "--help" : argv[1];
  if (word == "--help" || word == "-h" || (word == "help" && argc == 2)) {
    std::fputs(config::overview_text().c_str(), stdout);
    return 0;
  }
  if (word == "--build-id") {
    std::puts(yeto::apps::kBuildId);
    return 0;
  }
  if (word == "--version") {
    std::printf("yeto %s\n", YETO_VERSION);
    return 0;
  }
  if (const VerbRow* row = find_verb(argv[1])) {
    return run_verb(*row, argc - 1, argv + 1);
  }
  return unknown_verb(argc, argv);
}

}  // namespace
}  // namespace yeto::apps

int main(int argc, char** argv) {
  // Rooms return errors as values; what is thrown all the same (out of memory) ends here and not in
  // abort.
  try {
    return yeto::apps::dispatch(argc, argv);
  } catch (const std::exception& problem) {
    yeto::print_err(std::string("error[E_INTERNAL]: ") + problem.what() + "\n");
    return 70;
  }
}
