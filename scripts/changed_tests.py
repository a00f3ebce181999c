# SPDX-License-Identifier: Apache-2.0
"""Chooses the tests for what a diff touches, for `scripts/test --changed`.

The choice is by subject, not by coverage: `make test` and `make check-all` remain the full check.
"""

from __future__ import annotations

import re
import subprocess
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CPP = "src/yeto/"
PYTHON = "python/yeto/"
CPP_SUFFIXES = (".cc", ".h", ".def", ".inc", ".c")
CPP_TEST_SUFFIXES = ("_test.cc", "_fuzz.cc", "testing.h")
BUILD_FILES = ("cmake/", "CMakeLists.txt", "CMakePresets.json", f"{CPP}CMakeLists.txt")
# C++ tests outside src/, by their ctest label.
OTHER_LABELS = {
    "include/": "c",
    "tests/c/": "c",
    "examples/c_learner/": "c",
    "tests/golden/": "wire",
}


def paths(cpp: str = "", python: str = "", other: str = "") -> list[str]:
    """Patterns for the beginnings of paths: below src/yeto, python/yeto and the root."""
    in_cpp = [CPP + name for name in cpp.split()]
    in_python = [PYTHON + name for name in python.split()]
    return in_cpp + in_python + other.split()


# Each folder of Python tests, and the sources that it is about. A test checks that every source
# file has a folder.
SUBJECTS = {
    "agents": paths("data/traces", "inference rl/agents text", "tests/engines/agents"),
    "backends": paths(
        python="backends/mlx backends/megatron backends/torch/npu learner/trainer ascend self_test",
        other="examples/numpy_backend tests/engines/megatron tests/engines/npu",
    ),
    "cli": paths(
        "base config fleet/ops fleet/resolve fleet/view",
        "__ api errors executable terminal",
        "apps",
    ),
    "clouds": paths(
        "bridge fleet/rent fleet/providers fleet/control fleet/node",
        "bridge/sky bridge/modal bridge/provider bridge/credentials bridge/_rescued _prefetch",
    ),
    "compat": paths(
        "base config artifact lineage wire data/tokens sync/jobs rl/buffer fleet/run "
        "data/rows fleet/ops fleet/resolve fleet/shape/exchange migrate",
        "migrate api _core py.typed learner/options",
        "python/src include",
    ),
    "configs": paths(
        "translate config/chat_templates",
        "text learner/data/text_order",
        "tests/engines/axolotl tests/engines/llamafactory tests/engines/trl",
    ),
    "dashboard": paths(python="report bridge/wandb"),
    "data": paths("data", "text bridge/dataset_config json_text", "python/src/data"),
    "diffusion": paths(
        "data/rows/media", "tasks/diffusion rl/diffusion media", "examples/diffusion"
    ),
    "docs": paths("config/flags base/*.def", other="*.md docs examples"),
    "fleet": paths("fleet/run fleet/control fleet/ops fleet/resolve fleet/sim", "bridge/notify"),
    "gpu": paths(
        "fleet/plan/memory fleet/plan/rl_speed fleet/relay/kernel_transfer",
        "backends/torch decoder kernels tasks/causal_lm rl/trainers engines "
        "*/kernel_cache self_test",
    ),
    "hosts": paths(
        "fleet/node fleet/providers fleet/relay fleet/ops/controller fleet/control/job_files",
        "wheel host _file_lock _login_fetch _shared_answers",
        "docker/join",
    ),
    "install": paths(
        "fleet/control/boot",
        "wheel node_install",
        "cmake CMakeLists.txt pyproject.toml environment.yml scripts/setup scripts/dist .github",
    ),
    "layering": paths(other="*"),
    "learner": paths("sync/boundary", "learner _reports preflight backends/torch"),
    "models": paths(
        "model fleet/catalogue/models",
        "_model_config backends/pretrained decoder kernels tasks/causal_lm",
        "scripts/model_table",
    ),
    "notebook": paths("fleet/ops/follow/wait", "api _captured _secrets rl/user", "examples/python"),
    "planner": paths(
        "fleet/resolve fleet/shape fleet/plan fleet/spec fleet/catalogue config model",
        other="tests/golden/shape",
    ),
    "preference": paths("data/rows/preferences", "tasks/preference"),
    "results": paths(
        "adapter artifact export lineage model/tensor_names weights data/rows/questions",
        "inference backends/serving api/answers",
    ),
    "rl_engines": paths(
        python="engines environments generation child_process rl/environments",
        other="docker tests/engines",
    ),
    "rl_fleet": paths(
        "rl fleet/ops/rl_",
        "rl/rollouts rl/rounds rl/transport rl/elastic rl/releases",
    ),
    "rl_frameworks": paths(python="rl/trainers", other="tests/engines"),
    "rl_rollouts": paths(
        python="rl/prompts rl/rollouts rl/scoring rl/user rl/agents rl/cybergym rl/rewards "
        "rl/rollout rl/user_files environments generation"
    ),
    "rl_runs": paths("*/rl_", "rl engines", "examples/rl"),
    "rl_training": paths(python="rl/rounds rl/teacher rl/algorithms rl/export rl/trainers"),
    "serving": paths("adapter", "gguf backends/serving", "bench/serving"),
    "sft": paths(
        python="backends/__ backends/torch decoder kernels tasks/__ tasks/causal_lm learner"
    ),
    "storage": paths("store bridge", "bridge rl/stores"),
    "sync": paths("sync wire net codec merge tensor", other="python/src tests/golden"),
    "text": paths("data/build", "text backends/chat"),
    "tooling": paths(other="scripts bench Makefile .github tests/real_gpu"),
    "vision": paths("data/rows/image", "tasks/vision */image"),
}


@dataclass
class Selection:
    python: set[str] = field(default_factory=set)  # test files and folders
    labels: set[str] = field(default_factory=set)  # of C++ tests: mostly the names of modules
    cpp_files: set[str] = field(default_factory=set)  # for clang-tidy


def changed_files(base: str, root: Path = ROOT) -> list[str]:
    """What differs from the commit at which HEAD left `base`, with new and deleted files."""
    names = set()
    for arguments in (
        ["diff", "-z", "--name-only", "--no-renames", "--merge-base", "--end-of-options", base],
        ["ls-files", "-z", "--others", "--exclude-standard"],
    ):
        done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True)
        if done.returncode != 0:
            reason = done.stderr.partition("\n")[0]
            raise SystemExit(
                f"test: cannot compare with {base}: {reason}\nName a commit or branch."
            )
        names.update(done.stdout.split("\0"))
    return sorted(names - {""})


def subjects_of(name: str) -> set[str]:
    return {
        f"tests/{folder}"
        for folder, patterns in SUBJECTS.items()
        if any(fnmatchcase(name, f"{pattern}*") for pattern in patterns)
    }


def users_of_fixture(name: str) -> set[str]:
    """The test files that name this file of tests/shared, directly or through other fixtures."""
    texts = {path: path.read_text() for path in (ROOT / "tests").rglob("*.py")}
    reached = {ROOT / name}
    waiting = [ROOT / name]
    while waiting:
        path = waiting.pop()
        # Tests name these by their folder.
        by_folder = path.stem == "__init__" or {"pythonpath", "warm_start"} & set(path.parts)
        word = re.escape(path.parent.name if by_folder else path.stem)
        mention = re.compile(rf'(shared|import |from \.).*\b{word}\b|["/]{word}(\.\w+)?"')
        users = {user for user, text in texts.items() if mention.search(text)} - reached
        reached |= users
        waiting += [user for user in users if not user.name.startswith("test_")]
    if ROOT / "tests" / "conftest.py" in reached:
        return {f"tests/{folder}" for folder in SUBJECTS}
    return {str(path.relative_to(ROOT)) for path in reached if path.name.startswith("test_")}


def python_tests(name: str) -> set[str]:
    if name.endswith(".md"):
        return {"tests/docs"}
    if name.endswith(CPP_TEST_SUFFIXES):
        return set()
    if name.startswith(("tests/shared/", "tests/conftest.py")):
        return users_of_fixture(name)
    found = subjects_of(name)
    if fnmatchcase(name, "tests/*/test_*.py"):
        return found | {name}
    return found | {f"tests/{one}" for one in SUBJECTS if name.startswith(f"tests/{one}/")}


def modules() -> list[str]:
    lists = (ROOT / CPP).glob("*/**/CMakeLists.txt")
    return sorted(str(path.parent.relative_to(ROOT / CPP)) for path in lists)


def cpp_labels(name: str) -> set[str]:
    """The module of the file, and for a header also the modules that include it."""
    labels = {label for prefix, label in OTHER_LABELS.items() if name.startswith(prefix)}
    include = f'#include "{name.removeprefix("src/")}"'
    for module in modules():
        folder = ROOT / CPP / module
        touched = name.startswith(BUILD_FILES) or (ROOT / name).is_relative_to(folder)
        if not touched and name.endswith(".h"):
            sources = (path for path in folder.rglob("*") if path.suffix in CPP_SUFFIXES)
            touched = any(include in path.read_text() for path in sources)
        if touched:
            labels.add(module)
    if "sync/boundary" in labels:  # It holds the C library.
        labels.add("c")
    return labels


def select(names: list[str]) -> Selection:
    selection = Selection()
    for name in names:
        selection.python |= python_tests(name)
        if not name.endswith(".md"):
            selection.labels |= cpp_labels(name)
        if name.endswith(CPP_SUFFIXES):
            selection.cpp_files.add(name)
    selection.python = {
        name
        for name in selection.python
        if (ROOT / name).exists() and str(Path(name).parent) not in selection.python
    }
    return selection
