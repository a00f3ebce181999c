# SPDX-License-Identifier: Apache-2.0
"""The self-test of RL: a few colocated rounds of the real learner and engine on one device, beside
the planner's estimates. It prints each finding as a line of JSON for `yeto doctor`.

`--gpu` names the device as for `yeto shape`. Other flags go to the learner.
"""

import argparse
import asyncio
import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from subprocess import CalledProcessError, check_output
from typing import Any

from yeto.child_process import start_child
from yeto.engines import device_of, engine_name, memory
from yeto.environments import Environment
from yeto.errors import YetoError
from yeto.learner.cli import exit_code_of
from yeto.learner.options import parse
from yeto.report.records import read_metrics
from yeto.self_test.cases import Finding
from yeto.self_test.inputs import write_inputs

_SHOW_LOG = "python -m yeto.self_test.rl"
_ROUNDS, _PROMPTS, _SAMPLES, _PROMPT_TOKENS = 3, 8, 4, 32
_TIMEOUT_S = 2400  # On its first start, an engine compiles kernels.
_SAMPLE_S = 0.2
# Half a billion parameters. With fewer, the times would say nothing about a GPU.
_GPU_MODEL = dict(
    hidden_size=2048, intermediate_size=8192, num_hidden_layers=8, num_attention_heads=16,
    num_key_value_heads=8, head_dim=128, initializer_range=0.02,
)  # fmt: skip
_REWARD = "def score(completion_ids, **_):\n    return [ids[0] % 2 for ids in completion_ids]\n"


@dataclass(frozen=True)
class Measured:
    rounds: list[dict[str, Any]]  # Lines of metrics.jsonl.
    gpu_bytes: list[tuple[float, float]]  # Wall time, and the memory that the run had taken.


def _installed(*names: str) -> str:
    """The first that needs no download. The last one is a part of Yeto."""
    for name in names[:-1]:
        try:
            if Environment(name, None, False).bytes_to_download() == 0:
                return name
        except YetoError:
            continue
    return names[-1]


def _overridden(ours: Sequence[str], others: Sequence[str]) -> list[str]:
    """A flag may be given only once. `ours` have the form --name=value."""
    names = {word.partition("=")[0] for word in others}
    return [*(word for word in ours if word.partition("=")[0] not in names), *others]


async def _train(flags: Sequence[str], folder: Path, on_gpu: bool) -> Measured:
    gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    before, used = memory.measure(gpu) if on_gpu else None, []
    command = [sys.executable, "-m", "yeto.learner", *flags]
    deadline = time.monotonic() + _TIMEOUT_S
    async with start_child(command, os.environ, folder / "log") as child:
        while child.process.returncode is None and time.monotonic() < deadline:
            if before and (now := memory.measure(gpu)):
                used.append((time.time(), before.free - now.free))
            await child.ended(_SAMPLE_S)
        code = child.process.returncode
    text = child.log.read_text(errors="replace")
    sys.stderr.write(text)
    if code != 0:
        errors = [line for line in text.splitlines() if line.startswith("error[")]
        ended = f"did not finish in {_TIMEOUT_S} s" if code is None else f"exited with code {code}"
        raise YetoError("E_SETUP", errors[0] if errors else f"the learner {ended}")
    lines = read_metrics(folder / "out" / "metrics.jsonl")
    return Measured([line for line in lines if "rl" in line], used)


def _plan(flags: Sequence[str], response_tokens: float) -> dict[str, float | None]:
    """The planner's figures; none if it does not know the device."""

    def shape(*more: str) -> Any:
        command = [sys.executable, "-m", "yeto", "shape", "--offline", "-o", "json"]
        return json.loads(check_output([*command, *_overridden(flags, more)]))

    try:
        plan = shape()
        priors, (island,) = plan["constants"], plan["rl"]["islands"]
        # It takes a fixed share of each limit as the mean length.
        timed = shape(
            f"--rollout-max-prompt-len={round(_PROMPT_TOKENS / priors['rl_prompt_fill'])}",
            f"--rollout-max-response-len={round(response_tokens / priors['rl_response_fill'])}",
        )
    except CalledProcessError:
        return {}
    sizes = {"trainer": island["trainer"]["per_gpu_gb"], "peak": island["peak_gb_per_device"]}
    return {**timed["rl"]["seconds_per_round"], **sizes}


def _figures(run: Measured, plan: dict[str, float | None], on_gpu: bool) -> Iterator[Finding]:
    """Of the last round, since the first ones also start the engine and compile kernels."""

    def beside(name: str, measured: float | None, key: str, unit: str, more: str = "") -> Finding:
        ours, planned = (f"{x:.2f} {unit}" if x else "unknown" for x in (measured, plan.get(key)))
        return Finding(f"RL {name}", "ok", f"measured {ours}{more}, planned {planned}")

    last, rl = run.rounds[-1], run.rounds[-1]["rl"]
    generated = _PROMPTS * _SAMPLES * rl["response_len"]
    trained = last["tokens"] - run.rounds[-2]["tokens"]
    for name, seconds, tokens in (
        ("generation", rl["wait_s"], generated),
        ("training", rl["train_s"], trained),
    ):
        yield beside(name, seconds, name, "s", f" ({tokens / seconds:,.0f} tokens/s)")
    yield beside("weight export", rl["release_s"], "release", "s")
    if not on_gpu:
        yield beside("trainer memory", last["mem_bytes"] / 1e9, "trainer", "GB")
        return
    # PyTorch keeps its memory until the end of the update. The engine may be awake at its start.
    end = last["ts"] - rl["release_s"]
    late = [size / 1e9 for at, size in run.gpu_bytes if end - rl["train_s"] / 2 < at < end]
    yield beside("trainer memory", late[-1] if late else None, "trainer", "GB")
    peak = max((size / 1e9 for _, size in run.gpu_bytes), default=None)
    yield beside("peak GPU memory", peak, "peak", "GB")


def run_all(folder: Path, gpu: str | None, more: Sequence[str]) -> Iterator[Finding]:
    job = ["--training-mode=rl", f"--model={folder}/llama"]
    job += [f"--rollout-batch-size={_PROMPTS}", f"--n-samples-per-prompt={_SAMPLES}"]
    job += ["--rl-max-policy-age=0"]  # The round that is timed must generate all its responses.
    files = [f"--data={folder}/prompts.jsonl", f"--reward-function={folder}/reward.py:score"]
    files += [f"--out-dir={folder}/out", f"--rl-rounds={_ROUNDS}", "--rl-mismatch=stop"]
    options = parse(_overridden([*job, *files], more))
    try:
        on_gpu = device_of(options) != "cpu"
    except YetoError as error:
        yield Finding("RL rounds", "skipped", error.what)
        return
    engine, backend = engine_name(options), options.rl_backend
    if on_gpu and options.rollout_engine == "auto" and not options.rollout_python:
        engine = _installed("sglang", "vllm", "hf")
        if engine == "hf":
            install = "python -m yeto.rl.environments sglang miles"
            yield Finding("RL with SGLang", "skipped", "it is not installed", install)
    if backend == "auto":
        backend = _installed("miles", "verl", "native") if on_gpu else "native"
    job += [f"--rollout-engine={engine}", f"--rl-backend={backend}"]
    job += [f"--rollout-max-prompt-len={_PROMPT_TOKENS}"]
    job += [f"--rollout-max-response-len={512 if on_gpu else 16}"]
    # Three rounds must change the policy enough for stale weights to show.
    if not any(word.startswith(("--inner-lr", "--learning-rate")) for word in more):
        files += [f"--lr={1e-6 if options.tuning == 'full' else 3e-4}"]
    write_inputs(folder, {"llama": _GPU_MODEL if on_gpu else {}})
    rows = ({"prompt": f" w{n}" * _PROMPT_TOKENS} for n in range(_ROUNDS * _PROMPTS))
    (folder / "prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / "reward.py").write_text(_REWARD)
    try:
        run = asyncio.run(_train(_overridden([*job, *files], more), folder, on_gpu))
    except YetoError as error:
        yield Finding("RL rounds", "bad", f"{backend} with {engine}: {error.what}", _SHOW_LOG)
        return
    last = run.rounds[-1]["rl"]
    gap, limit = last["mismatch"], last["mismatch_limit"]
    passed = gap is not None and gap <= limit and all(one.get("grad_norm") for one in run.rounds)
    found = f"{backend} with {engine}: log-probs differ by {'NaN' if gap is None else f'{gap:.1e}'}"
    found += f" (limit {limit:g}), gradient norm {run.rounds[-1].get('grad_norm', 0):.2g}"
    yield Finding("RL rounds", "ok" if passed else "bad", found, "" if passed else _SHOW_LOG)
    more = [f"--tuning={options.tuning}", f"--dtype={options.dtype}"]
    gpu = gpu if on_gpu else "local:1xcpu"
    plan = _plan([*job, *more, f"--gpu={gpu}"], last["response_len"]) if gpu else {}
    yield from _figures(run, plan, on_gpu)


def main() -> int:
    parser = argparse.ArgumentParser(prog=_SHOW_LOG, description=__doc__, allow_abbrev=False)
    parser.add_argument("--gpu", help="such as local:1xh100")
    own, more = parser.parse_known_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the folder is removed.
    with tempfile.TemporaryDirectory(prefix="yeto-self-test-") as folder:
        for finding in run_all(Path(folder), own.gpu, more):
            print(json.dumps(asdict(finding)), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(exit_code_of(main))
