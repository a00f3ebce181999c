// SPDX-License-Identifier: Apache-2.0
#include "cli.h"

#include <signal.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <cstring>

#include "yeto/base/clock.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"
#include "yeto/base/process.h"
#include "yeto/base/terminal.h"
#include "yeto/base/words.h"
#include "yeto/config/aliases.h"
#include "yeto/config/config.h"
#include "yeto/config/nearest.h"
#include "yeto/data/rows/local_files.h"
#include "yeto/fleet/ops/controller/notify.h"
#include "yeto/fleet/ops/follow/follow.h"
#include "yeto/fleet/spec/conflicts.h"
#include "yeto/merge/merge.h"
#include "yeto/translate/translate.h"

namespace yeto::apps {
namespace {

constexpr std::size_t kConfigBytesMax = std::size_t{1} << 20;

bool answers_in_lines = false;    // of the process, as stdout is
config::FlagValues parsed_flags;  // so that errors can name the aliases that were typed

// No shell has expanded the ~ of --flag=~/x, of a config file or of the Python API.
void expand_home(config::Verb verb, config::FlagValues& flags) {
  const config::FlagValues parsed = flags;
  for (auto [name, setting] : parsed.all()) {
    const config::FlagSpec* const spec = config::find_flag(verb, name);
    if (spec == nullptr || !config::takes_local_path(*spec) ||
        setting.text.find('~') == std::string::npos) {
      continue;
    }
    std::string expanded;
    const auto paths = spec->repeats ? split(setting.text, '\n') : std::vector{setting.text};
    for (const std::string& path : paths) {
      expanded += (expanded.empty() ? "" : "\n") + data::with_home(path);
    }
    setting.text = expanded;
    flags.set(config::FlagName::unchecked(name), setting);
  }
}

// With the syncer's own numbers. What a rule has no use for stays unset, and is refused if given.
void apply_outer_preset(config::FlagValues& flags) {
  const Result<merge::OuterKind> kind = merge::outer_kind_from_name(flags.text("outer"));
  if (!kind || !flags.given("outer")) {
    return;
  }
  const merge::OuterRule rule = merge::OuterRule::of(*kind);
  if (*kind != merge::OuterKind::kDirect && !flags.has("outer-lr")) {
    flags.set("outer-lr", {strf("{}", rule.lr), "", "preset"});
  }
  if (*kind == merge::OuterKind::kNesterov && !flags.has("outer-momentum")) {
    flags.set("outer-momentum", {strf("{}", rule.momentum), "", "preset"});
  }
}

Result<bool> confirm() {
  if (::isatty(STDIN_FILENO) == 0) {
    return fail(ErrorCode::kConfirm, "confirmation is needed, but stdin is not a terminal", "",
                "add --yes");
  }
  std::fputs("Proceed? [y/N] ", stderr);
  std::array<char, 64> answer{};
  const std::string word =
      plain_name(std::fgets(answer.data(), answer.size(), stdin) != nullptr ? answer.data() : "");
  return word == "y\n" || word == "yes\n";
}

std::string notify_target;

// `shape --apply` parses a second line, which no longer has the target.
void hide_notify_target(config::ParsedLine& line, std::span<char*> words) {
  const std::string target = ops::take_notify_target(line);
  if (target.empty()) {
    return;
  }
  notify_target = target;
  for (char* word : words) {  // The process list shows these for as long as a launch waits.
    if (word == target || word == "--notify=" + target) {
      std::fill_n(word + std::strlen(word) - target.size(), target.size(), '*');
    }
  }
}

}  // namespace

int exit_code(const ops::Outcome<int>& outcome, bool json) {
  return outcome ? *outcome : report(outcome.error(), json);
}

int report(ops::Failure failure, bool json) {
  for (config::FlagError& error : failure.errors) {
    for (const std::string& hint : config::alias_hints(error.what, parsed_flags)) {
      error.hints.push_back(hint);
      failure.text += strf("  hint: {}\n", hint);
    }
  }
  if (json) {
    print_answer(config::errors_as_json(failure.errors) + "\n");
  } else {
    print_err(failure.text);
  }
  return failure.exit;
}

void print_answer(const std::string& text) {
  print_out(answers_in_lines ? fleet::json_lines(text) : text);
}

ops::Outcome<int> print_result(const Result<std::string>& answer) {
  if (!answer) {
    return interrupted() ? ops::Outcome<int>(kInterrupted) : fail(answer.error());
  }
  print_answer(*answer);
  return 0;
}

void print_table(const Table& rows, const std::vector<std::string>& warnings,
                 const std::string& schema) {
  if (!schema.empty()) {
    print_answer(fleet::table_json(rows, warnings, schema));
    return;
  }
  print_out(table_text(rows));
  for (const std::string& warning : warnings) {
    print_err(strf("warning: {}\n", warning));
  }
}

config::ParsedLine parse_arguments(config::Verb verb, int argc, char** argv) {
  const std::vector<std::string> args(argv + std::min(argc, 1), argv + argc);
  config::ParsedLine line = translate::parse_line(
      verb, args,
      [](const std::string& file) {
        return read_text_file(data::with_home(file), kConfigBytesMax);
      },
      [](const std::string& name) { return fleet::variable(name); });
  if (config::find_flag(verb, "notify") != nullptr) {
    hide_notify_target(line, {argv, static_cast<std::size_t>(argc)});
  }
  expand_home(verb, line.values);
  if (!line.values.on("print-config") && !line.help) {
    print_err(translate::notes_text(line));
  } else if (!line.help) {  // The printed config lacks the keys that these are about.
    for (const std::string& warning : line.warnings) {
      print_err(strf("warning: {}\n", warning));
    }
  }
  apply_outer_preset(line.values);
  if (verb == config::kLaunch || verb == config::kShape) {
    std::ranges::move(fleet::fleet_warnings(verb, line.values), std::back_inserter(line.warnings));
  }
  parsed_flags = line.values;
  answers_in_lines = line.values.text("o") == "jsonl";
  return line;
}

bool explains_dry_run(const config::FlagValues& flags) {
  return flags.on("dry-run") && flags.text("explain") == "all";
}

std::optional<int> answer_question(config::Verb verb, const config::ParsedLine& line) {
  // shape and a dry run explain once they have planned.
  const bool explains =
      verb != config::kShape && line.values.has("explain") && !explains_dry_run(line.values);
  if (!line.help && !explains && !line.values.on("schema") && !line.values.on("print-config")) {
    return std::nullopt;
  }
  if (!line.help && !line.errors.empty()) {
    return report(line.errors, line.values.wants_json());
  }
  const std::string text = line.help                  ? config::help_text(verb, line.help_topic)
                           : line.values.on("schema") ? config::config_schema(verb)
                           : explains                 ? config::explain_flags(verb, line.values)
                                                      : translate::print_config(verb, line);
  print_answer(text);
  return 0;
}

VerbLine read_verb_line(config::Verb verb, int argc, char** argv) {
  config::ParsedLine line = parse_arguments(verb, argc, argv);
  VerbLine out;
  out.json = line.values.wants_json();
  out.exit = answer_question(verb, line);
  if (!out.exit && !line.errors.empty()) {
    out.exit = report(line.errors, out.json);
  }
  if (verb == config::kShape) {
    out.warnings = std::move(line.warnings);
  } else if (!out.exit) {
    for (const std::string& warning : line.warnings) {
      print_err(strf("warning: {}\n", warning));
    }
  }
  out.values = std::move(line.values);
  if (!line.positionals.empty()) {
    out.name = line.positionals.front();
  }
  out.words = std::move(line.positionals);
  return out;
}

int run_command(config::Verb verb, int argc, char** argv, Command command) {
  const VerbLine line = read_verb_line(verb, argc, argv);
  const int exit = line.exit ? *line.exit : exit_code(command(line), line.json);
  return exit != 0 && interrupted() ? kInterrupted : exit;
}

int run_subcommand(std::string_view parent, std::string (*help)(), int argc, char** argv,
                   std::initializer_list<std::pair<config::Verb, Command>> commands) {
  const std::string_view word = argc < 2 ? "" : argv[1];
  if (word == "--help" || word == "-h") {
    print_answer(help());
    return 0;
  }
  std::vector<std::string> names;
  for (const auto& [verb, command] : commands) {
    names.emplace_back(config::verb_name(verb).substr(parent.size() + 1));
    if (names.back() == word) {
      return run_command(verb, argc - 1, argv + 1, command);
    }
  }
  config::FlagError error;
  error.what = word.empty() ? strf("yeto {} needs a subcommand", parent)
                            : strf("yeto {} has no subcommand \"{}\"", parent, word);
  const std::vector<std::string> near = config::nearest(word, names, 1);
  error.hints = {near.empty() ? strf("use {}", config::or_list(names))
                              : strf("did you mean yeto {} {}", parent, near.front()),
                 strf("yeto {} --help explains them", parent)};
  return report(error, false);
}

std::size_t terminal_columns(int file) {
  winsize size{};
  const bool is_known = ::ioctl(file, TIOCGWINSZ, &size) == 0 && size.ws_col > 0;
  return is_known ? size.ws_col : ::isatty(file) != 0 ? 80 : 0;
}

ops::Context terminal() {
  return {.program = own_program(),
          .version = kBuildId,
          .notify = notify_target,
          .say = [](const std::string& text) { print_err(text); },
          .columns = terminal_columns(STDERR_FILENO),
          .confirm = confirm,
          .interrupted = interrupted};
}

Result<fleet::RunPaths> find_run(const VerbLine& line) {
  YETO_ASSIGN(fleet::RunPaths paths, ops::find_run(line.name, line.values, open_registry()));
  ops::refresh_login(paths, terminal());
  return paths;
}

fleet::Registry open_registry() { return fleet::Registry(fleet::Registry::default_dir()); }

int become(std::vector<std::string> words) {
  const std::string program = words.front();
  std::vector<char*> pointers = exec_pointers(words);
  ::execvp(pointers[0], pointers.data());
  return report(Error{ErrorCode::kSetup, strf("cannot start {}: {}", program, std::strerror(errno)),
                      "", kPythonHint},
                false);
}

ops::Outcome<int> become_python(std::vector<std::string> arguments,
                                const std::vector<std::string>& flags) {
  YETO_ASSIGN(const std::string python, find_python());
  arguments.insert(arguments.begin(), python);
  arguments.insert(arguments.end(), flags.begin(), flags.end());
  return become(std::move(arguments));
}

}  // namespace yeto::apps
