# SPDX-License-Identifier: Apache-2.0
"""The check before launch: model, prompts and reward functions. Needs no PyTorch."""

import sys
from contextlib import redirect_stdout
from dataclasses import asdict
from typing import Any

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.rl.diffusion.data import PromptData
from yeto.rl.rewards import check_functions, check_reward_flags
from yeto.rl.user import user_packages
from yeto.tasks.diffusion import model_check
from yeto.tasks.diffusion.captions import report_long_captions
from yeto.tasks.diffusion.check import open_checked, training_report
from yeto.tasks.diffusion.findings import Findings

_LISTED = 5


def check(options: Options) -> dict[str, Any]:
    """The yeto.check/1 report. It packs the user's code. Raises YetoError."""
    check_reward_flags(options)
    base = open_checked(options)
    of_model = model_check.model_warnings(options, base)
    data, findings = PromptData(options, base), Findings()
    prompts = [*map(data.prompt, data.train_rows), *data.heldout_prompts.values()]
    report_long_captions(options, base, {one.place: str(one.content) for one in prompts}, findings)
    if (of_data := findings.lines(_LISTED)) and "strict" in options.recipe:
        raise YetoError("E_DATA", f"--strict: {of_data[0]}", hint="fix these, or remove --strict")
    # The report is the only output, whatever the user's modules print.
    with redirect_stdout(sys.stderr), user_packages.packed_code(options):
        user_packages.check_reward_packages(options)
        rewards = check_functions(options, None, prompts[:1], data.columns)
    return training_report(options, base, data) | {
        "rows": data.rows_read,
        "trainable_rows": len(data.train_rows),
        "heldout_rows": len(data.heldout_prompts),
        "left_out": [],
        "sample_sizes": asdict(data.sample_sizes()),
        "media": [*model_check.describe_model(base), *data.describe(), *rewards],
        "warnings": [*of_data, *data.training.warnings(), *of_model],
    }
