// SPDX-License-Identifier: Apache-2.0
// Printing text that may come from users: rows, file names, logs. Thread-safe.
#pragma once

#include <string>
#include <string_view>

namespace yeto {

// Replaces what a terminal would obey instead of showing. Line feeds and tabs stay. Other ASCII
// controls become Unicode's pictures of them (␛), bytes that are not UTF-8 become \xNN, and DEL, C1
// controls and overrides of the text direction become \uNNNN. A JSON text keeps its meaning.
std::string show_controls(std::string_view text);

// Write show_controls(text) to stdout or stderr, with one call of stdio.
void print_out(std::string_view text);
void print_err(std::string_view text);

}  // namespace yeto
