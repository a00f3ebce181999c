# SPDX-License-Identifier: Apache-2.0
"""Jobs of real size: what `yeto shape` plans for each, beside its trace on the simulated GPU."""

import json
import os
import re
import subprocess
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from tempfile import mkdtemp

from gpu_models import LANGUAGE_MODELS, model_folder
from gpu_traces import RANKS, data_flags, engine_envs, flag_value, full_steps, trace

RATIO_MIN, RATIO_MAX = 1.0, 1.2  # Planned over traced tensor memory.
GPUS = {24: "l4", 40: "a100", 80: "a100-80gb"}
LONG_RL = "--training-mode=rl --rollout-max-response-len=8192"
FULL, NF4, DIFFUSION = "--tuning=full", "--base-quantization=nf4", "--model-kind=diffusion"


@dataclass(frozen=True)
class Case:
    model: str
    gb: int
    flags: str = ""
    ranks: int = RANKS
    images: bool = False

    def __str__(self):
        count = "" if self.ranks == RANKS else f"{self.ranks} x "
        model = self.model + " with images" * self.images
        return f"{model} on {count}{self.gb} GB {self.flags.replace(LONG_RL, 'RL')}".strip()


def _cases():
    for model in ("qwen3-8b", "qwen3.5-9b"):
        for flags in ("", FULL, LONG_RL, f"{LONG_RL} {FULL}"):
            yield from (Case(model, gb, flags) for gb in GPUS)
        yield Case(model, 40, "--exchange=gradients --global-batch-size=256")
        yield Case(model, 80, "--seq-len=32768")
        for backend in ("native", "miles", "verl"):
            if backend != "miles":  # It is the default where it can train LoRA.
                yield Case(model, 40, f"{LONG_RL} --rl-backend={backend}")
            yield Case(model, 80, f"{LONG_RL} {FULL} --rl-backend={backend} --rl-kl-coef=0.01")
    yield Case("qwen3-8b", 80, f"{LONG_RL} --tensor-parallel=4")
    yield Case("qwen3-8b", 40, "--kernel-backend=native")
    yield Case("qwen3-8b", 40, "--training-mode=dpo")
    for gb in GPUS:
        yield from (Case("llama-70b", gb, NF4), Case("qwen3-30b-a3b", gb))
        for model in ("flux", "wan"):
            yield Case(model, gb, f"{DIFFUSION} {NF4}" if gb == 24 else DIFFUSION)
    yield from (Case("qwen3-30b-a3b", 24, NF4, ranks=1), Case("llama-70b", 40, NF4, ranks=2))
    yield Case("llama-70b", 40, NF4, ranks=1)
    yield Case("gpt-oss-20b", 24, ranks=1)
    for model, gb, flags in (
        ("qwen3.5-9b", 40, ""),
        ("qwen3-vl-8b", 80, "--train-vision=all"),
        ("qwen3-vl-8b", 40, f"{FULL} --train-vision=all"),
    ):
        yield Case(model, gb, f"{flags} {full_steps()}".strip(), images=True)
    split = f"{FULL} --island-backend=megatron --tensor-parallel=2"
    for backend in ("native", "miles"):
        yield Case("qwen3-8b", 80, f"{LONG_RL} {split} --rl-backend={backend}")


CASES = list(_cases())
# The planner refuses these. Each is traced on a larger GPU.
TOO_LARGE = {
    *(case for case in CASES if FULL in case.flags and case.gb == 24),
    Case("llama-70b", 40, NF4, ranks=1),
}


@dataclass(frozen=True)
class Result:
    case: Case
    plan: dict
    trace: dict | None  # None if the planner says that the job does not fit.

    @property
    def has_larger_passes(self):
        """The learner has measured that they fit, and has asked the planner's model for those."""
        return bool(self.trace) and "which is more than planned" in self.trace["log"]

    @property
    def planned(self):
        """Bytes of tensors, without the runtime and the safety margin."""
        if self.has_larger_passes:
            return 1e9 * float(re.search(r"memory estimate: (\S+) GB", self.trace["log"])[1])
        terms = self.plan["islands"][0]["memory"]["terms"]
        return 1e9 * (sum(terms.values()) - terms["runtime"])

    @property
    def traced(self):
        return max(phase["peak"] for phase in self.trace["phases"].values())

    @property
    def ratio(self):
        return self.planned / self.traced

    def __str__(self):
        found = f"traced {self.traced / 1e9:.1f}: {self.ratio:.3f}" if self.trace else "refused"
        return f"{self.case}: planned {self.planned / 1e9:.1f} GB, {found}"


def yeto(folder, *words):
    """The JSON answer of a command that runs without a network."""
    line = [*engine_envs.LOOPBACK_ONLY, os.environ["YETO_BIN"], *words, "--offline", "-o", "json"]
    env = {**os.environ, "YETO_HOME": str(folder / "home")}
    done = subprocess.run(line, cwd=folder, env=env, capture_output=True, text=True)
    assert done.stdout, done.stderr
    return json.loads(done.stdout)


def write_image_rows(folder):
    """Two examples fill a sequence, and an image has 936 of their tokens."""
    from PIL import Image

    folder.mkdir(exist_ok=True)
    with open(folder / "rows.jsonl", "w") as file:
        for number in range(64):
            Image.new("L", (1152, 832), number).save(folder / f"{number}.png")
            print(
                json.dumps({"question": "q", "answer": "z" * 60, "image": f"{number}.png"}),
                file=file,
            )
    return file.name


def prepare(case, folder):
    """The model's folder, and flags for the data of a diffusion model or with images."""
    model, data = model_folder(case.model, folder), folder / f"{case.model}-data"
    if case.images:
        return model, ["--data", write_image_rows(data)]
    if case.model in LANGUAGE_MODELS:
        return model, []
    from shared.diffusion.diffusion_fixtures import write_clips, write_pictures

    if case.model == "flux" and not data.exists():
        write_pictures(data, 1, (1024, 1024))
    elif not data.exists():
        write_clips(data, 1, (512, 512), frames=33, fps=16)
    return model, ["--data", str(data)]


def layout_flags(plan):
    """What the plan adds to a trainer's flags."""
    chosen = {}
    if "rl" in plan:
        chosen = {"rl-backend": plan["rl"]["backend"], **plan["rl"]["layout_flags"]}
    elif layout := plan["islands"][0]["layout"]:
        chosen = {"island-backend": "megatron", **layout}
    return [f"--{flag.replace('_', '-')}={value}" for flag, value in chosen.items()]


@cache
def run(case, folder, second_rank=True):
    (model, data), flags = prepare(case, folder), case.flags.split()
    is_counted = case.model in LANGUAGE_MODELS and LONG_RL not in case.flags
    if is_counted and not data:
        rows = "long" if flag_value(flags, "--global-batch-size") else "full"
        data = data_flags(flags, rows, Path(mkdtemp(dir=folder)), case.ranks)
    plan = yeto(
        folder,
        "shape",
        f"--gpu=ssh:{case.ranks}x{GPUS[case.gb]}",
        f"--model={model}",
        *flags,
        *(data if is_counted else ()),
    )
    if not plan["launch_argv"]:
        return Result(case, plan, None)
    flags += layout_flags(plan)
    # A sample for each rank. With FSDP a second pass needs more, since the gradients exist by then.
    samples = case.ranks // int(flag_value(flags, "--tensor-parallel") or 1) * (1 + (FULL in flags))
    groups = max(1, samples // 2), 2, 1024, 8192
    host = None if case.model in LANGUAGE_MODELS else 1 << 40  # As a machine with eight GPUs has.
    found = trace(
        model, case.gb, [*flags, *data], groups, case.ranks,
        second_rank=second_rank, host_bytes=host,
    )  # fmt: skip
    return Result(case, plan, found)
