# SPDX-License-Identifier: Apache-2.0
"""The rows of `yeto learner` in the flag table (src/yeto/config/flags)."""

from collections.abc import Sequence
from typing import Any, TypedDict

class _Line(TypedDict):
    help: str  # The help text if --help was given, else empty.
    errors: list[tuple[str, str, str]]  # Code, message and hint.
    warnings: list[str]
    values: dict[str, Any]  # By flag name, with underscores. Only valid without errors.
    given: list[str]  # The names of those that are not defaults.

class _Flag(TypedDict):
    name: str
    type: str  # Of one value, as a Python annotation. Empty if it is one of the choices.
    choices: str  # Separated by |.
    value_name: str
    repeats: bool
    comma_list: bool

def flags_of(command: str) -> dict[str, _Flag]:
    """The flags of any command, by their names and aliases."""

class JobKind:
    """See src/yeto/config/job_kind.h."""

    name: str
    program: str
    task: str
    check: str
    extra: str
    unit: str
    headline: str
    objective: str
    scoring_passes: int
    sequences: int
    def has(self, field: str) -> bool:
        """Whether its runs have a value for this flag: one of its own, or one of SFT."""

class TrainingFacts:
    """See src/yeto/config/auto_training.h."""

    def __init__(
        self,
        examples: float = 1,
        tokens: float = 1,
        seq_len: float = 1,
        sequences: float = 1,
        hidden_size: float = 0,
        parameters: float = 0,
        islands: float = 1,
        ranks: float = 1,
        merges_weights: bool = False,
    ) -> None: ...

class TrainingChoice:
    batch: int
    epochs: float
    lr: float
    weight_decay: float

def automatic_training(flags: dict[str, str], facts: TrainingFacts) -> TrainingChoice: ...
def kind_of(training_mode: str, model_kind: str) -> JobKind: ...
def learner_flags() -> list[tuple[str, str, bool, bool]]:
    """The fields of `yeto.learner.options.Flag` for each row."""

def typed_launch_flags() -> list[str]:
    """The flags of `yeto launch` that take a number, a switch or a choice, and never free text."""

def parse_learner(argv: Sequence[bytes]) -> _Line:
    """Checks a command line and fills in the defaults. A value has the type of its row; a
    percentage becomes a fraction; None stands for no value, or for `auto` in place of a number.
    Flags of the token cache stay text and get no default."""

# The table of what can be trained; see src/yeto/config/rules.h. `flags` has the values as text, by
# their names with underscores. An error is its code, message and hint.

def model_facts(config_json: str) -> dict[str, str]: ...
def broken_rule(
    groups: str, flags: dict[str, str], facts: dict[str, str]
) -> tuple[str, str, str] | None: ...
def choose_trainer(
    flags: dict[str, str], facts: dict[str, str]
) -> tuple[str, str, str, tuple[str, str, str] | None]:
    """The fields of `TrainerChoice` in trainer_choice.h."""

def expert_rank(flags: dict[str, str]) -> int: ...
def peft_adapts_experts(flags: dict[str, str], facts: dict[str, str]) -> bool: ...
def max_policy_age(flags: dict[str, str], has_importance_sampling: bool) -> int: ...
def rollout_engine(flag: str, device: str) -> str: ...
def rules() -> list[tuple[str, str, str, str, str]]:
    """`of`, `when`, `needs`, `what` and `hint` of each row."""

def default_versions_kept(is_full_tuning: bool, /) -> int: ...
def automatic_evaluation_steps(steps: float, heldout_share: float, saved_every: float) -> float: ...
def kept_flags(recipe_json: str) -> dict[str, str]:
    """The flags that continue a stored training; see src/yeto/migrate/flags.h."""
