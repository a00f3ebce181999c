# SPDX-License-Identifier: Apache-2.0
"""`yeto eval --tasks`. It uses lm-eval's own Transformers backend, so that the figures can be
compared with published ones."""

import gc
import math
import sys
from collections.abc import Hashable
from contextlib import redirect_stdout
from itertools import groupby
from numbers import Real
from pathlib import Path
from statistics import fmean
from typing import Any, NoReturn

import torch
from lm_eval import simple_evaluate
from lm_eval.models.huggingface import HFLM
from lm_eval.tasks import TaskManager

from yeto.errors import YetoError, first_line
from yeto.inference.models import LONG_ANSWER_TOKENS, Models, Side, in_loading_order
from yeto.inference.ranking import Better, Pairing
from yeto.inference.report import Answer, Record, Report, choose_examples, joined_notes
from yeto.inference.request import say
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.scoring.intervals import Estimate, Metric, Z, compare
from yeto.tasks.causal_lm.experts import with_adapter
from yeto.text.conversation import THINK_CLOSE

_Output = dict[str, Any]  # Of `simple_evaluate`.
_BETTER: dict[bool | None, Better] = {True: "higher", False: "lower"}
_SHARED_FLAGS = (
    "--max-rows",
    "--dtype",
    "--trust-remote-code",
    "--chat-template",
    "--template-arg",
)


def evaluate_tasks(results: list[Models]) -> tuple[Report, list[object]]:
    """Returns lm-eval's record of each document too."""
    request = results[0].request
    unused = [one.split("=")[0] for one in request.learner_flags]
    unused = [flag for flag in unused if flag not in _SHARED_FLAGS]
    unused += ["--engine"] * (request.engine != "hf") + ["--loss-only"] * request.loss_only
    unused += ["--seed"] * (request.seed is not None)
    unused += ["--data-kind"] * (request.data_kind != "auto")
    if unused := unused + ["--temperature"] * bool(request.temperature):
        raise YetoError("E_CONFLICT", f"{unused[0]} does not apply to --tasks", hint="remove it")
    names = [name.strip() for name in request.tasks.split(",")]
    manager = TaskManager()
    for name in names:
        if name not in manager.all_tasks and not Path(name).is_file():
            hint = "lm-eval ls tasks lists them; for a task of your own, give its YAML file"
            raise YetoError("E_NOT_FOUND", f"lm-eval has no task {name!r}", hint=hint)
    sources = {side.name: side.source for models in results for side in models.sides}
    report = Report(sources, joined_notes({models.name: models.notes for models in results}))
    outputs = _run_all(results, names, manager)
    first = outputs[results[0].name]
    for task, values in first["results"].items():
        for key in values:  # METRIC,FILTER
            figures = [output["results"][task][key] for output in outputs.values()]
            if "," in key and "_stderr," not in key and all(map(_is_number, figures)):
                is_higher = first["higher_is_better"].get(task, {}).get(key.rpartition(",")[0])
                name, pair = f"{task}/{key.removesuffix(',none')}", _pairing(outputs, task, key)
                report.add(name, _BETTER.get(is_higher), list(outputs), pair)
    documents = [
        {"model": name, "task": task, **sample}
        for name, output in outputs.items()
        for task, samples in output["samples"].items()
        for sample in samples
    ]
    report.examples = choose_examples(_generated(documents), request.examples)
    return report, [*documents]


def _run_all(results: list[Models], names: list[str], manager: Any) -> dict[str, _Output]:
    models_of = {side.name: models for models in results for side in models.sides}
    sides = [results[0].servable(side) for models in results for side in models.sides]
    outputs = {}
    for _, sharing in groupby(in_loading_order(sides), lambda side: side.weights):
        module = None
        for side in sharing:
            say(f"{side.name}: running lm-eval")
            try:
                with redirect_stdout(sys.stderr):
                    module = module or _load(models_of[side.name], side)
                    outputs[side.name] = _run(models_of[side.name], side, module, names, manager)
            except YetoError:
                raise
            except Exception as error:  # Tasks download data and run their own code.
                what = f"lm-eval failed with {type(error).__name__}: {first_line(error)}"
                raise YetoError("E_SETUP", what) from error
        del module
        gc.collect()
        torch.cuda.empty_cache()
    return {name: outputs[name] for name in models_of}


def _generated(documents: list[dict[str, Any]]) -> list[Record]:
    """The documents with a generated answer, as their task's first filter scored it."""
    records: dict[str, Record] = {}
    for one in documents:
        if isinstance(text := one["resps"][0][0], str):
            row, prompt = f"{one['task']}:{one['doc_id'] + 1}", str(one["arguments"][0][0])
            record = records.setdefault(row, Record(row, prompt, str(one["target"])))
            match = bool(one["exact_match"]) if "exact_match" in one else None
            record.answers.setdefault(one["model"], [Answer(text, None, None, match, None, "")])
    return list(records.values())


def _decode_only_answers(model: HFLM, chat: ChatTokenizer, prompt: list[int]) -> None:
    """lm-eval would drop the special tokens that mark the reasoning, and score all the text."""
    decode = model.tok_decode

    def decode_answer(tokens: int | list[int], skip_special_tokens: bool = True) -> str:
        if isinstance(tokens, list) and skip_special_tokens:
            return chat.decode_message(prompt, tokens)["content"]
        return str(decode(tokens, skip_special_tokens))

    model.tok_decode = decode_answer


def _refuse_choices(requests: list[Any]) -> NoReturn:
    """The choices would be scored where the model expects its reasoning."""
    what = f"{requests[0].task_name} scores given choices, so the model cannot think before them"
    hint = (
        "remove --apply-chat-template, use a task that generates its answers, or turn thinking off "
        "if the template can, as with --template-arg enable_thinking=false"
    )
    raise YetoError("E_CONFLICT", what, hint=hint)


def _load(models: Models, side: Side) -> Any:
    settings = models.settings(side)
    say(f"loading {side.model.place}")
    return HFLM(
        str(settings.base),
        tokenizer=str(models.text.path),
        device="cpu" if settings.on_cpu else "cuda",
        dtype=settings.dtype,
        trust_remote_code=models.options.trust_remote_code,
        use_kernels=False,
    ).model


def _run(models: Models, side: Side, module: Any, names: list[str], manager: Any) -> _Output:
    """It leaves `module` without an adapter."""
    request, settings, chat = models.request, models.settings(side), models.chat
    question = [{"role": "user", "content": "?"}]
    prompt = chat.encode_chat(question) if request.apply_chat_template else []
    thinks = bool(prompt) and chat.reasons_after(prompt)
    model = HFLM(
        module,
        tokenizer=str(models.text.path),
        batch_size=1 if settings.on_cpu else "auto",
        max_length=models.length_max + 1,
        trust_remote_code=models.options.trust_remote_code,
        chat_template_args=models.template_args,
        think_end_token=THINK_CLOSE if thinks else None,
    )
    if thinks:
        model.loglikelihood = _refuse_choices
    if prompt and chat.reasoning:
        _decode_only_answers(model, chat, prompt)
    # In place. HFLM's `peft` would cut a padded vocabulary on this side only.
    adapted = with_adapter(module, side.adapter.folder) if side.adapter else None
    model.tokenizer.chat_template = models.template or model.tokenizer.chat_template
    model.model.generation_config.eos_token_id = chat.stop_ids or None
    tokens = request.max_new_tokens or (thinks and min(LONG_ANSWER_TOKENS, models.length_max // 2))
    output: _Output = simple_evaluate(
        model,
        tasks=names,
        task_manager=manager,
        num_fewshot=request.num_fewshot,
        limit=int(models.options.recipe.get("max_rows", 0)) or None,
        apply_chat_template=request.apply_chat_template,
        gen_kwargs={"max_gen_toks": tokens} if tokens else None,
        bootstrap_iters=1000,
    )
    if adapted:
        adapted.unload()
    return output


def _is_number(value: Any) -> bool:
    return isinstance(value, Real) and math.isfinite(value)


def _scores(output: _Output, task: str, key: str) -> dict[Hashable, Any]:
    """By document, of a task or of all tasks in a group."""
    metric, _, filter_name = key.rpartition(",")
    scores: dict[Hashable, Any] = {
        (task, one["doc_id"]): one[metric]
        for one in output["samples"].get(task, ())
        if one["filter"] == filter_name and metric in one
    }
    for child in output["group_subtasks"].get(task, ()):
        scores |= _scores(output, child, key)
    return scores


def _pairing(outputs: dict[str, _Output], task: str, key: str) -> Pairing:
    """Only a mean over documents can be paired. Other figures keep lm-eval's standard error."""
    totals, own = {}, {}
    for side, output in outputs.items():
        figures, scores = output["results"][task], _scores(output, task, key)
        value, error = float(figures[key]), figures.get("_stderr,".join(key.rsplit(",", 1)))
        bounds = [value - Z * error, value + Z * error] if _is_number(error) else []
        own[side] = Estimate(value, *bounds)
        if scores and all(map(_is_number, scores.values())):
            if math.isclose(fmean(scores.values()), value):
                totals[side] = {doc: (float(score), 1.0) for doc, score in scores.items()}

    def pair(side: str, other: str | None) -> Metric:
        if len(totals) == len(own) and (paired := compare(totals[side], totals.get(other or ""))):
            return paired
        base, result = own.get(other or ""), own[side]
        difference = Estimate(result.value - base.value) if base else None
        return Metric(len(scores) or None, base, result, difference)

    return pair
