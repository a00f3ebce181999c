# SPDX-License-Identifier: Apache-2.0
"""The source with which `run_python` runs a program and its tests, here or in a service."""

import sys


def run(program: str, tests: str) -> None:
    # With tests, the program is imported, so an example under `if __name__ == ...` does not run.
    module = type(sys)("solution" if tests else "__main__")
    module.__file__ = "solution.py"
    sys.modules[module.__name__] = sys.modules["__main__"] = module
    sys.argv = [module.__file__]
    execute = exec  # The program could replace built-in names.
    compiled_tests = compile(tests, "tests.py", "exec")
    execute(compile(program, "solution.py", "exec"), module.__dict__)
    if tests:
        module.__name__ = "__main__"
        execute(compiled_tests, module.__dict__)
