# SPDX-License-Identifier: Apache-2.0
"""A saved reward is a pickle, which names classes and functions by their modules. A module that
moves needs a row here."""

# Packages whose names began with an underscore, and their modules that were one level higher
# in release 0.3.0.
_PACKAGES = {
    "yeto.api": "",
    "yeto.gguf": "",
    "yeto.inference": "",
    "yeto.learner.checks": "backend capabilities check",
    "yeto.learner.data": "context",
    "yeto.learner.evaluation": "eval_worker evaluator joint_evaluation samples",
    "yeto.learner.exchange": "",
    "yeto.learner.model": "reference stop_rows stop_tokens targets tensor_file",
    "yeto.learner.process": "outage signals",
    "yeto.learner.reporting": "log_times metrics",
    "yeto.learner.snapshots": "checkpointer recipe snapshot snapshot_nodes snapshot_store",
    "yeto.learner.training": "non_finite schedule",
    "yeto.learner.versions": "publish",
    "yeto.rl.prompts": "chat cybergym_tasks images prompts",
    "yeto.rl.rewards.grading": "",
    "yeto.rl.rewards.isolation": "",
    "yeto.rl.rollouts": "activity outage process worker",
    "yeto.rl.rounds": "adapter_rounding best island loop mismatch probe strict supply sync update",
    "yeto.rl.scoring": "round_statistics scores",
    "yeto.rl.teacher": "teacher teacher_check teacher_queue",
    "yeto.rl.transport": "attachment buffer evaluation shared_memory",
    "yeto.rl.user": "user_code",
}
# Modules and packages that release 0.8.0 moved out of yeto.rl.
_MOVED = {
    "yeto.rl.engines": "yeto.engines",
    "yeto.rl.environments": "yeto.environments",
    "yeto.rl.prompts.images": "yeto.generation.images",
    "yeto.rl.rollouts.journal": "yeto.generation.journal",
    "yeto.rl.rollouts.process": "yeto.child_process",
    "yeto.rl.rollouts.serving_clock": "yeto.generation.serving_clock",
    "yeto.rl.transport.shared_memory": "yeto.engines.shared_memory",
}


def current_module(stored: str) -> str:
    """Today's name of the module that a pickle names."""
    name = _in_package(stored)
    for old, new in _MOVED.items():
        if f"{name}.".startswith(f"{old}."):
            return new + name.removeprefix(old)
    return name


def _in_package(stored: str) -> str:
    for package, modules in _PACKAGES.items():
        parent, _, name = package.rpartition(".")
        private = f"{parent}._{name}"
        if stored == private or stored.startswith(f"{private}."):
            return package + stored.removeprefix(private)
        if stored in (f"{parent}.{module}" for module in modules.split()):
            return package + stored.removeprefix(parent)
    return stored
