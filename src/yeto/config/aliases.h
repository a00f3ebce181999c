// SPDX-License-Identifier: Apache-2.0
// The names that Transformers, TRL and Axolotl use for flags. A row lists its aliases; this file
// converts the values of those that are written differently, so that they keep their meaning.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "yeto/config/flags.h"

namespace yeto::config {

// The flag's name followed by its aliases.
std::vector<std::string> names_of(const FlagSpec& spec);

// The row that describes the values of `spec` under the name `typed`: a row of the alias's own if
// they are written differently (--warmup-ratio is a fraction), otherwise `spec`.
const FlagSpec& syntax_of(const FlagSpec& spec, std::string_view typed);
const FlagSpec& syntax_of(FlagSpec&&, std::string_view) = delete;  // The result would dangle.

// Whether the value may also be given as several words, or as a list in a config file.
bool takes_word_list(const FlagSpec& spec);
// Whether the value is items joined by commas, which a config file may also give as a list.
bool takes_comma_list(const FlagSpec& spec);
// Whether the value may be a path on this machine, so that a leading ~ is expanded.
bool takes_local_path(const FlagSpec& spec);

// Checks a value given under the name `typed` and returns the flag's canonical text.
Result<std::string> read_value(Verb verb, const FlagSpec& spec, std::string_view typed,
                               std::string_view text);
// What read_value() takes for a flag's canonical text.
std::string text_to_type(const FlagSpec& spec, const std::string& text);

// Applies the rules by which these options override each other in Transformers, and returns
// warnings about values that probably do not mean what the user expects. Call it after the command
// line and all config files are read, and before the defaults are filled in.
std::vector<std::string> reconcile_aliases(Verb verb, FlagValues& values);

// For each flag that the first line of an error names and that was given under an alias, a hint
// that says so. The checks that follow parsing know flags only by their own names.
std::vector<std::string> alias_hints(std::string_view message, const FlagValues& values);

// `advice` with each flag under the name that the user typed, unless that name takes other values.
std::string with_typed_names(std::string advice, const FlagValues& values);

}  // namespace yeto::config
