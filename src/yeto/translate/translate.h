// SPDX-License-Identifier: Apache-2.0
// Reads a command line whose --config may be a file of Axolotl, LLaMA-Factory or TRL.
// Not thread-safe. For users: docs/guide/from_trl.md.
#pragma once

#include <span>
#include <string>

#include "yeto/config/flags.h"

namespace yeto::translate {

// As config::parse_line. `read` also reads the files that a config names.
config::ParsedLine parse_line(config::Verb verb, std::span<const std::string> args,
                              config::ReadConfig read, config::ReadVariable environment);

// How such files were read, for a terminal.
std::string notes_text(const config::ParsedLine& line);
// As config::print_config, after comments that say what became of the original's keys.
std::string print_config(config::Verb verb, const config::ParsedLine& line);

}  // namespace yeto::translate
