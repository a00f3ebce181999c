// SPDX-License-Identifier: Apache-2.0
// Finds the programs that Yeto starts. child_process.h starts them.
#pragma once

#include <string>
#include <vector>

#include "yeto/base/result.h"

namespace yeto {

// The hint of an error that says that Python or the yeto package cannot be started.
inline constexpr const char* kPythonHint =
    "set YETO_PYTHON to a Python interpreter with yeto installed";

// Path of this program's file; empty if the system does not say.
std::string own_program();
// $YETO_PYTHON, else python3 or python beside this program, else python3 on PATH. kSetup if there
// is none.
Result<std::string> find_python();

// Pointers to the texts and a null at the end, as exec wants them. Valid while the texts are.
std::vector<char*> exec_pointers(std::vector<std::string>& texts);

}  // namespace yeto
