// SPDX-License-Identifier: Apache-2.0
// What several verbs share: reports of refusals, looking a run up, Ctrl-C, waiting.
#pragma once

#include <csignal>
#include <optional>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/fleet/run/registry.h"
#include "yeto/fleet/run/run_record.h"
#include "yeto/fleet/spec/flags.h"
#include "yeto/fleet/view/line_reader.h"
#include "yeto/fleet/view/run_look.h"

namespace yeto::apps {

using fleet::last_lines;
using fleet::RunLook;

// Prints the refusals (text on stderr, or one JSON value on stdout) and returns the exit code.
int report(const std::vector<fleet::FlagError>& errors, bool json);
int report(const Error& error, bool json);

// A verb's answer, on stdout. After a line with -o jsonl a JSON text stands on one line, and of a
// list each element.
void print_answer(const std::string& text);

// The arguments after the verb, with the config files that they name, variables and presets.
fleet::ParsedLine parse_arguments(fleet::Verb verb, int argc, char** argv);
// One line for each value that a preset has filled, and for each choice given by another name.
std::vector<std::string> flag_notes(const fleet::FlagValues& flags);
// Answers a line that only asks for a text (--help, --schema, --print-config): the exit code then.
std::optional<int> answer_question(fleet::Verb verb, const fleet::ParsedLine& line);

// Reads the line of a verb. Where it must go no further (help, refusals), `exit` is set.
struct VerbLine {
  fleet::FlagValues values;
  std::string name;                // the first positional, or empty
  std::vector<std::string> words;  // all positionals
  bool json = false;
  std::optional<int> exit;
};
VerbLine read_verb_line(fleet::Verb verb, int argc, char** argv);

// Shows the text and asks, unless --yes has answered. kConfirm without a terminal.
Result<bool> confirm(const fleet::FlagValues& flags, const std::string& text);
// Those of --clouds, else all. kCloudUnknown.
Result<std::vector<std::string>> named_clouds(const fleet::FlagValues& flags);

fleet::Registry open_registry();
// --control-store as a URL or an absolute path, or empty.
std::string control_store_of(const fleet::FlagValues& flags);
// The run that a line names: of this machine, or of the control store.
Result<fleet::RunPaths> find_run(const VerbLine& line);
// Brings the folder of a run with a remote controller up to date, or warns.
void keep_up(const fleet::RunPaths& paths, bool with_logs = false);

// Stores the request and waits until it is acknowledged or the run is over. kNoAck.
Status ask_controller(const fleet::RunPaths& paths, fleet::StopRequest request, double timeout_s);

struct DownOptions {
  double timeout_s = 300;
  bool discard_artifact = false;
  bool force = false;   // nothing is asked to end by itself
  bool forget = false;  // the run ends even if something is left
};
// Ends all that a run has, as `yeto down` does. kTeardown with what is left; kDelivery if that
// would lose its result and may not.
Status take_down(const fleet::RunPaths& paths, const DownOptions& options = {});

// Becomes another program, so that signals arrive there. Returns, with the exit code, only if it
// cannot be started.
int become(std::vector<std::string> words);

// Ctrl-C sets a flag instead of ending the program; a verb then ends with this code.
inline constexpr int kInterrupted = 130;
void catch_interrupt(std::initializer_list<int> signals = {SIGINT});
bool interrupted();
// Waits; returns at once after Ctrl-C.
void wait_seconds(double duration);

}  // namespace yeto::apps
