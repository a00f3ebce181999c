// SPDX-License-Identifier: Apache-2.0
// Runs a program to its end and keeps what it printed.
#pragma once

#include <functional>
#include <string>
#include <string_view>
#include <vector>

#include "yeto/base/result.h"

namespace yeto {

struct Captured {
  int exit = 0;  // 128 + signal if a signal ended it
  std::string out;
  std::string err;
};

// stdin is closed. The program stays in this process group, so Ctrl-C reaches it too. `on_err` gets
// the pieces of stderr as they come. `go_on` is asked ten times a second; false kills the program.
// Thread-safe.
Result<Captured> run_captured(std::vector<std::string> argv,
                              const std::function<void(std::string_view)>& on_err = {},
                              const std::function<bool()>& go_on = {});

}  // namespace yeto
