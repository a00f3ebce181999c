# SPDX-License-Identifier: Apache-2.0
"""`yeto eval`: compares results, their base and a server on the same rows."""

import asyncio
import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from yeto.errors import YetoError
from yeto.inference.evaluation import Evaluation
from yeto.inference.findings import report_of
from yeto.inference.forms import read_forms
from yeto.inference.models import Models, open_results
from yeto.inference.report import Report
from yeto.inference.request import Request, say
from yeto.inference.results import learner_options
from yeto.inference.server import Server, base_url, require_url
from yeto.rl.samples import plain_value
from yeto.rl.user.user_packages import prepare_rewards
from yeto.terminal import show_controls

_NOT_WITH_URL = "tasks against compare loss-only".split()
_ONLY_WITH_RESULT = """base nf4-base device dtype engine trust-remote-code seq-len chat-template
    conventions special-token
    image-max-tokens image-max-pixels
    allow-special-tokens train-on reasoning train-reasoning train-tool-calls dedup
    rollout-python rollout-engine-arg rollout-num-gpus-per-engine rollout-memory-fraction""".split()


def _check_server_flags(request: Request) -> None:
    given = request.given.split()
    if "url" in given:
        base_url(request.url)
    require_url(request, "api-key-env")
    for name in given:
        flag = "--no-compare" if name == "compare" and not request.compare else f"--{name}"
        if request.url and name in _NOT_WITH_URL:
            hint = (
                "a server answers the rows of --data, and is compared with RESULT if you give one"
            )
            raise YetoError("E_CONFLICT", f"{flag} does not apply to --url", hint=hint)
        if not request.result and name in _ONLY_WITH_RESULT:
            hint = "remove it, or add a local result: yeto eval RESULT --url URL"
            raise YetoError("E_CONFLICT", f"{flag} does not apply to a server", hint=hint)
    if request.url and not request.data:
        raise YetoError("E_USAGE", "--url needs --data", hint="add --data with the rows to ask")


def _check(request: Request) -> None:
    _check_server_flags(request)
    needs_answers = request.out or request.data_kind == "prompts"
    samples = request.samples > 1 or request.top_p or request.top_k
    for is_wrong, what in [
        (not (request.data or request.tasks), "yeto eval needs --data or --tasks"),
        (request.data and request.tasks, "give --data and --tasks in separate commands"),
        (samples and not request.temperature, "--samples, --top-p and --top-k need --temperature"),
        (request.loss_only and needs_answers, "--loss-only excludes --out and --data-kind prompts"),
        (request.against and not request.compare, "--no-compare excludes --against"),
        (
            request.data and (request.apply_chat_template or request.num_fewshot),
            "--num-fewshot and --apply-chat-template need --tasks",
        ),
    ]:
        if is_wrong:
            raise YetoError("E_USAGE", what, hint="yeto eval --help shows examples")
    if request.out:  # It must not fail after hours of work.
        try:
            Path(request.out).touch(exist_ok=False)
        except OSError as error:
            what, hint = f"--out: {error.strerror}", "name a new file in an existing directory"
            raise YetoError("E_IO", what, request.out, hint) from None
        Path(request.out).unlink()


def _write(path: str, records: Sequence[object]) -> None:
    with open(path, "x", encoding="utf-8") as file:
        file.writelines(json.dumps(one, default=plain_value) + "\n" for one in records)


def _evaluate_data(request: Request, results: list[Models]) -> tuple[Report, list[object]]:
    options = results[0].options if results else learner_options(request, {})
    server = Server(request, options) if request.url else None
    forms = read_forms(request, results)
    prepare_rewards(options)
    evaluation = Evaluation(request, forms, server)
    try:
        asyncio.run(evaluation.run())
    except BaseException:  # Hours of answers survive an error or Ctrl-C.
        done = [asdict(one) for one in evaluation.records if any(one.answers.values())]
        if done and (out := request.out):
            _write(out, done)
            say(f"the answers so far are in {out}")
        raise
    return report_of(evaluation), [asdict(record) for record in evaluation.records]


def run(request: Request, scratch: Path) -> None:
    _check(request)
    results = open_results(request, scratch)
    if results and request.tasks:
        from yeto.inference.tasks import evaluate_tasks

        report, records = evaluate_tasks(results)
    else:
        report, records = _evaluate_data(request, results)
    try:
        if request.out:
            _write(request.out, records)
    finally:
        if request.o == "table":
            print(show_controls(report.text()), flush=True)
        else:
            request.print_json({"schema": "yeto.eval/1", **asdict(report)})
