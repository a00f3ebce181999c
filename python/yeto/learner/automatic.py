# SPDX-License-Identifier: Apache-2.0
"""Decides the flags that depend on the data, where the user has left them open.

src/yeto/config/auto_training.h has the rules for batch, epochs and rate. `yeto launch` gets the
values from the learner's check and records them, so its islands find nothing left to decide. A
learner that is started by hand calls the same functions, or takes the values of its snapshot.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from yeto._core._model import ModelShape
from yeto._core.flags import TrainingFacts, automatic_evaluation_steps, automatic_training
from yeto._model_config import describe
from yeto.learner.data.training import Epoch, Training
from yeto.learner.options import Options, flag_texts
from yeto.learner.versions.interval import Interval

# The other ways to give the batch. Each is converted to --batch-examples.
_BATCH_FLAGS = "global_batch_size", "batch_tokens", "grad_accum", "min_global_batch_size"
_FROM_DATA = "batch_examples", "epochs", "inner_lr", "eval_every", "seq_len", "overlong"
_FROM_MODEL = "lora_expert_r", "resolution"

_EVALUATION_SHARE = 0.05  # Of a run whose steps are unknown.


def choose_training(
    options: Options,
    epoch: Epoch,
    model: ModelShape | None = None,
    heldout_tokens: int = 0,
    sequences: int | None = None,
) -> Training:
    """The training with a number for each open flag. `sequences` is how many packed sequences an
    epoch has; only --global-batch-size needs it."""
    facts = TrainingFacts(
        examples=epoch.examples,
        tokens=epoch.tokens,
        seq_len=options.seq_len,
        sequences=sequences or epoch.examples,
        hidden_size=model.hidden if model else 0,
        parameters=model.parameters if model else 0,
        islands=options.seats,
        ranks=options.ranks,
        merges_weights=options.merges_weights,
    )
    choice = automatic_training(flag_texts(vars(options)), facts)
    options = replace(options, batch_examples=options.batch_examples or choice.batch)
    if options.epochs == "auto":
        options = replace(options, epochs=int(choice.epochs) or choice.epochs)  # Or a part of one.
    if options.inner_lr is None:
        options = replace(options, inner_lr=choice.lr * (options.lr_scale or 1))
    if options.eval_every is None and not options.eval_steps:
        share = _evaluation_interval(Training(options, epoch, heldout_tokens))
        options = replace(options, eval_every=float(_text(100 * share)) / 100)
    return Training(options, epoch, heldout_tokens)


def _evaluation_interval(training: Training) -> float:
    """As a share of the run, so that islands of different speeds can follow it."""
    options, steps = training.options, training.steps
    if steps is None:
        return _EVALUATION_SHARE
    # These decide the result by the evaluations, and a worker does not hold up training.
    is_exempt = options.early_stop or options.load_best_model_at_end or options.eval_worker
    tokens = steps * training.batch * training.epoch.example_tokens
    heldout_share = 0 if is_exempt else training.heldout_tokens / tokens
    saved = Interval.of_versions(options)
    saved_every = saved.steps or saved.share * steps or saved.epochs * training.epoch_steps
    return automatic_evaluation_steps(steps, heldout_share, saved_every) / steps


def with_chosen_values(options: Options, training: Training) -> Options:
    """`options` with what was decided when the data was loaded."""
    return replace(options, **{name: getattr(training.options, name) for name in _FROM_DATA})


def with_saved_values(options: Options, saved: Mapping[str, Any]) -> Options:
    """A resumed run keeps what was decided for it. `saved` are the flags of its snapshot."""
    names = [
        name for name in (*_FROM_DATA, *_FROM_MODEL) if getattr(options, name) in (None, "auto")
    ]
    if options.epochs is None:  # Another limit ends the run.
        names.remove("epochs")
    if options.batch_examples is None:
        typed = [name for name in _BATCH_FLAGS if getattr(options, name)]
        if any(getattr(options, name) != saved.get(name) for name in typed):
            names.remove("batch_examples")  # It is converted anew, and then compared.
        elif not saved.get("batch_examples"):
            names.append("batch_tokens")
    values = {name: saved[name] for name in names if saved.get(name) is not None}
    if options.recipe.get("prompt_format", "auto") == "auto" and "prompt_format" in saved:
        values["recipe"] = options.recipe | {"prompt_format": saved["prompt_format"]}
    return replace(options, **values)


def resolved_flags(
    options: Options, has_heldout: bool = False, prompt_format: str | None = None
) -> dict[str, str | None]:
    """The `resolved` key of yeto.check/1: the flag values that repeat this training, as they are
    typed. None removes a flag. `prompt_format` is the form of all sources' string prompts, if they
    have the same."""
    assert options.inner_lr is not None
    values = {
        "inner_lr": options.inner_lr / (options.lr_scale or 1),
        "weight_decay": options.weight_decay,
        "epochs": options.epochs,
        "prompt_format": prompt_format,
    }
    if options.is_rl:
        values["rl_max_policy_age"] = options.rl_max_policy_age
        values["warmup_steps"] = options.warmup_steps
    else:
        values["batch_examples"] = options.batch_examples
    if not (options.is_rl or options.is_diffusion):
        values |= {"seq_len": options.seq_len, "overlong": options.overlong}
    if has_heldout and options.eval_every is not None:
        values["eval_every"] = 100 * options.eval_every
    texts = {name: _text(value) for name, value in values.items() if value is not None}
    removed = {name: None for name in _BATCH_FLAGS if getattr(options, name)}
    return {name.replace("_", "-"): text for name, text in (texts | removed).items()}


def resolved_lora(
    options: Options,
    config: Mapping[str, Any],
    ask_model: Callable[[], tuple[str, int]] | None = None,
) -> dict[str, str]:
    """The same for the LoRA targets and the experts' rank of a language model with this
    config.json. In a mixture of experts, only the built model tells them, by `ask_model`."""
    if options.tuning == "full" or not options.is_new_run:
        return {}
    shape = describe(config)
    if shape.layers and not shape.experts:
        targets, rank = "all-linear", 0
    elif ask_model and not isinstance(options.lora_expert_r, str):  # PEFT needs the typed targets.
        targets, rank = ask_model()
    else:
        return {}
    resolved = {"lora-targets": targets} if options.lora_targets == "auto" else {}
    return resolved | ({"lora-expert-r": str(rank)} if options.lora_expert_r is None else {})


def _text(value: float | str) -> str:
    """Without the rounding errors of a conversion."""
    return f"{value:.14g}" if isinstance(value, float) else str(value)
