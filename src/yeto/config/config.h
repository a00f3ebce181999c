// SPDX-License-Identifier: Apache-2.0
// Flags as a YAML or JSON file (`--config`), by the same table as those of a line. Thread-safe.
// For users: docs/guide/config.md.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "yeto/config/flags.h"

namespace yeto::config {

struct Config {
  FlagValues values;              // with origin "config"; no defaults
  std::vector<FlagError> errors;  // kConfig, each with file, line and column
  std::vector<std::string> warnings = {};
  std::vector<std::string> notes = {};
};

// Keys are names of flags, with - or _; maps only group them. Keys of `yeto launch` that `verb`
// lacks are checked and passed over, so that one file serves all verbs. `file` is for messages.
Config parse_config(Verb verb, const std::string& text, const std::string& file);

// What both forms of parse_line call. `load` reads and parses one config file.
using LoadConfig = std::function<Result<Config>(const std::string& file)>;
ParsedLine read_line(Verb verb, std::span<const std::string> args, const LoadConfig& load,
                     ReadVariable environment);

// YAML that parse_config reads back to the same values. Defaults are comments: a flag that is given
// can mean more than its default does, as beside --branch-from.
std::string print_config(Verb verb, const FlagValues& values);

// JSON Schema (draft 2020-12) of such a file, for editors.
std::string config_schema(Verb verb);

// False for flags that say what to do with a run, not what the run is.
bool is_config_key(const FlagSpec& spec);

// The part of a run that is no default, as the arguments of `yeto launch` that give it again.
std::vector<std::string> launch_arguments(const FlagValues& values);

// What --explain asks for: each value, or one, with its origin, meaning and the way to change it.
std::string explain_flags(Verb verb, const FlagValues& values);

}  // namespace yeto::config
