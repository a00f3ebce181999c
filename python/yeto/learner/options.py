# SPDX-License-Identifier: Apache-2.0
"""The learner's flags: parsed, range-checked, and kept in one plain struct. No framework."""

import argparse
import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Any, NoReturn

from yeto.errors import YetoError
from yeto.learner.data_flags import add_data_flags, take_recipe
from yeto.learner.help import help_text

_EXAMPLE = """Started by yeto launch, once for each island; without --syncer it trains alone.
`python -m yeto.learner` is the same.

example:
  yeto learner --model ./model --data chat.jsonl --val-data heldout.jsonl \\
      --seq-len 256 --micro-batch-size 4 --grad-accum 1 --epochs 1 --out-dir out
"""


OPTIMIZERS = ("adamw", "adamw-8bit", "sgd")
_LATER_OPTIMIZERS = ("adafactor", "lion", "muon")


@dataclass(frozen=True)
class EarlyStop:
    """A run ends after `patience` scores in a row that are not better by `min_delta`."""

    patience: int
    min_delta: float


@dataclass(frozen=True)
class Options:
    """Effective flags. None means: not given."""

    model: str
    model_revision: str | None
    recipe: dict[str, Any]  # flags that decide the token cache, as they were given
    seq_len: int
    overlong: str
    packing: str
    pack_lookahead: int
    epoch_rows: int | None
    batch_tokens: int | None
    loader_threads: int
    micro_batch_size: int | None  # None: found at the start
    grad_accum: int
    tuning: str
    base_quantization: str
    nf4_double: bool
    lora_r: int
    lora_alpha: float
    lora_dropout: float
    lora_targets: str
    rslora: bool
    dora: bool
    train_modules: tuple[str, ...]
    untie: bool
    gradient_checkpointing: str
    attention_backend: str
    kernel_backend: str
    loss_chunk: int | None
    trust_remote_code: bool
    optimizer: str
    inner_lr: float
    weight_decay: float
    betas: tuple[float, float]
    clip: float
    schedule: str
    warmup: float
    min_lr_ratio: float
    decay_share: float
    epochs: int | None
    tokens: int | None
    local_steps: int | None
    snapshot_every: float
    snapshot_keep: int
    snapshot_store: str | None
    preempt_grace: float
    resume_from: str | None
    allow_weights_only: bool
    ranks: int
    shard: str
    seed: int
    deterministic: bool
    dtype: str
    device: str
    threads: int | None
    fragments: int
    fragment_pattern: str
    matrix_merge: str
    syncer: str | None
    run_id: str
    seat: int | None
    seats: int
    token_file: str | None
    tls_cert: str | None
    tls_key: str | None
    tls_ca: str | None
    insecure: bool
    streams: int
    max_alone: float
    run_dir: str | None
    out_dir: str
    log_every: int | None  # None: by the length of the run
    eval_rows: int
    eval_every: float
    early_stop: EarlyStop | None
    eval_worker: bool
    keep_best: bool
    sample_prompt: str | None
    nan_policy: str
    device_text: str
    check: bool

    @property
    def trains_vocabulary(self) -> bool:
        """Whether embedding and head are trained whole, so that they may get new rows."""
        return self.tuning == "full" or set(self.train_modules) == {"embed_tokens", "lm_head"}


def _number(
    flag: str, convert: Callable[[str], Any], low: float, high: float, *, open_low: bool = False
) -> Callable[[str], Any]:
    """A parser of one number in [low, high], or (low, high] with `open_low`."""

    def parse(text: str) -> Any:
        noun = "an integer" if convert is int else "a number"
        try:
            value = convert(text)
        except ValueError:
            raise YetoError(
                "E_TYPE", f"{flag} takes {noun}, not {text!r}", hint=f"for example {flag} {low:g}"
            ) from None
        inside = math.isfinite(value) and low <= value <= high and not (open_low and value == low)
        if not inside:
            bounds = f"{'more than' if open_low else 'at least'} {low:g}"
            if high < 1e18:
                bounds += f" and at most {high:g}"
            raise YetoError("E_RANGE", f"{flag} {text} is out of range", hint=f"give {bounds}")
        return value

    return parse


def _count(text: str) -> int:
    """A number of tokens: digits, with a decimal part where k, M, B or T follows."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([kKMBT])", text.strip())
    if match is None:
        return int(_number("--tokens", int, 1, 1e15)(text))
    scale = {"k": 10**3, "K": 10**3, "M": 10**6, "B": 10**9, "T": 10**12}[match[2]]
    value = Fraction(match[1]) * scale
    if value.denominator != 1 or not 1 <= value <= 10**15:
        raise YetoError(
            "E_RANGE",
            f"--tokens {text} is out of range",
            hint="give at least 1 and at most 1e+15, a whole number of tokens",
        )
    return int(value)


def _betas(text: str) -> tuple[float, float]:
    parts = text.split(",")
    try:
        values = tuple(float(part) for part in parts)
    except ValueError:
        values = ()
    if len(values) != 2:
        raise YetoError(
            "E_TYPE",
            f"--betas takes two numbers, not {text!r}",
            hint="for example --betas 0.9,0.999",
        )
    if not all(0 <= value < 1 for value in values):
        raise YetoError(
            "E_RANGE", f"--betas {text} is out of range", hint="both must be at least 0 and below 1"
        )
    return values[0], values[1]


def _percent(flag: str) -> Callable[[str], float]:
    """A parser of a share, given as "3%" or "3"."""
    return lambda text: _number(flag, float, 0, 100)(text.strip().removesuffix("%")) / 100


def _auto(parse: Callable[[str], Any]) -> Callable[[str], Any]:
    """As `parse`, or None for "auto"."""
    return lambda text: None if text == "auto" else parse(text)


def _optimizer(text: str) -> str:
    if text in OPTIMIZERS:
        return text
    known = ", ".join(OPTIMIZERS)
    if text in _LATER_OPTIMIZERS:
        raise YetoError(
            "E_NOT_IN_BUILD", f"--optimizer {text} is not in this build", hint=f"take {known}"
        )
    raise YetoError("E_TYPE", f"--optimizer takes {known}, not {text!r}")


def _early_stop(text: str) -> EarlyStop | None:
    if text == "off":
        return None
    match = re.fullmatch(r"patience=(\d+)(?:,min-delta=([0-9.e-]+))?", text)
    try:
        found = EarlyStop(int(match[1]), float(match[2] or 0)) if match else None
    except ValueError:
        found = None
    if found is None or found.patience < 1:
        raise YetoError(
            "E_TYPE",
            f"--early-stop takes off or patience=N,min-delta=X, not {text!r}",
            hint="for example patience=3,min-delta=0.002",
        )
    return found


def _switch(flag: str) -> Callable[[str], bool]:
    def parse(text: str) -> bool:
        if text not in ("on", "off"):
            raise YetoError("E_TYPE", f"{flag} takes on or off, not {text!r}")
        return text == "on"

    return parse


def _targets(text: str) -> str:
    known = bool(re.fullmatch(r"[A-Za-z0-9_.-]+(,[A-Za-z0-9_.-]+)*", text))
    if text.startswith("re:"):
        try:
            re.compile(text[3:])
            known = True
        except re.error as error:
            raise YetoError(
                "E_TYPE", f"--lora-targets {text} is no regular expression: {error}"
            ) from None
    if not known:
        raise YetoError(
            "E_TYPE",
            f"--lora-targets takes auto, all-linear, attention, a list of module names or "
            f"re:PATTERN, not {text!r}",
            hint="for example q_proj,v_proj",
        )
    return text


def _modules(text: str) -> tuple[str, ...]:
    names = tuple(sorted(set(text.split(","))))
    if not set(names) <= {"embed_tokens", "lm_head"}:
        raise YetoError(
            "E_TYPE",
            f"--train-modules takes embed_tokens, lm_head or both, not {text!r}",
            hint="for example --train-modules embed_tokens,lm_head",
        )
    return names


def _chunk(text: str) -> int | None:
    if text == "auto":
        return None
    match = re.fullmatch(r"(\d+)(KiB|MiB|GiB)?", text)
    if match is None:
        raise YetoError(
            "E_TYPE", f"--loss-chunk takes auto or bytes, not {text!r}", hint="for example 64MiB"
        )
    scale = {None: 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}[match[2]]
    return max(1, int(match[1]) * scale)


def _syncer(text: str) -> str:
    if text.startswith("@") and len(text) > 1:
        return text
    host, _, port = text.rpartition(":")
    if host and port.isdigit() and 0 < int(port) < 65536:
        return text
    raise YetoError(
        "E_TYPE",
        f"--syncer takes HOST:PORT or @FILE, not {text!r}",
        hint="@FILE names the endpoint.json that the syncer writes",
    )


# Flags of later versions, which are no typing errors.
_LATER = ("--allow-custom-code", "--loss-function")


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        for flag in _LATER:
            if flag in message:
                raise YetoError(
                    "E_NOT_IN_BUILD", f"{flag} is not in this build", hint="leave it out"
                )
        code = "E_FLAG_UNKNOWN" if message.startswith("unrecognized") else "E_USAGE"
        raise YetoError(code, message, hint="yeto learner --help lists the flags")

    def format_help(self) -> str:
        return help_text(self)


def parser() -> argparse.ArgumentParser:
    """All flags of the learner."""
    p = _Parser(
        prog="yeto learner",
        epilog=_EXAMPLE,
        allow_abbrev=False,
        description="one island: trains a language model, or an adapter for it",
    )
    p.add_argument(
        "--check",
        action="store_true",
        help="validate model and data, print one JSON object, train nothing",
    )
    add_data_flags(p.add_argument_group("data; `yeto data build` has the same flags"))
    _length_flags(p.add_argument_group("length and packing"))
    _model_flags(p.add_argument_group("what is trained"))
    _training_flags(p.add_argument_group("training"))
    _limit_flags(p.add_argument_group("limits, the first that is reached ends the steps"))
    _snapshot_flags(p.add_argument_group("snapshots"))
    _island_flags(p.add_argument_group("island and syncer"))
    _output_flags(p.add_argument_group("output"))
    return p


def _length_flags(g: Any) -> None:
    g.add_argument(
        "--seq-len",
        type=_number("--seq-len", int, 8, 1 << 20),
        default=2048,
        help="tokens of a bin, which holds one or more rows (2048)",
    )
    g.add_argument(
        "--overlong",
        choices=("drop", "left", "right", "split", "error"),
        default="drop",
        help="longer rows: leave them out, keep their last or first tokens, cut them into windows, "
        "or refuse the data (drop)",
    )
    g.add_argument(
        "--packing",
        choices=("auto", "on", "off"),
        default="auto",
        help="several rows in one sequence; auto: where the model keeps them apart (auto)",
    )
    g.add_argument(
        "--pack-lookahead",
        type=_number("--pack-lookahead", int, 1, 1024),
        default=64,
        help="bins that are filled at a time (64)",
    )
    g.add_argument(
        "--epoch-rows",
        type=_number("--epoch-rows", int, 1, 1e12),
        help="rows drawn in an epoch, where sources have a weight (as many as there are)",
    )
    g.add_argument(
        "--loader-threads",
        type=_number("--loader-threads", int, 0, 64),
        default=2,
        help="threads that make the next step's arrays (2)",
    )


def _model_flags(g: Any) -> None:
    g.add_argument("--model-revision", metavar="REV", help="branch, tag or commit of a hub model")
    g.add_argument(
        "--tuning",
        choices=("lora", "full"),
        default="lora",
        help="an adapter on the frozen model, or all of its parameters (lora)",
    )
    g.add_argument(
        "--base-quantization",
        choices=("none", "nf4"),
        default="none",
        help="keep the frozen base in 4-bit codes (none)",
    )
    g.add_argument(
        "--nf4-double",
        type=_switch("--nf4-double"),
        metavar="on|off",
        default=True,
        help="pack the scales of nf4 too (on)",
    )
    g.add_argument(
        "--lora-r",
        type=_number("--lora-r", int, 1, 4096),
        default=16,
        help="rank of the adapter (16)",
    )
    g.add_argument(
        "--lora-alpha",
        type=_number("--lora-alpha", float, 0, 1e6, open_low=True),
        default=32.0,
        help="scale of the adapter: alpha / r (32)",
    )
    g.add_argument(
        "--lora-dropout",
        type=_number("--lora-dropout", float, 0, 0.99),
        default=0.0,
        help="dropout before the adapter (0)",
    )
    g.add_argument(
        "--lora-targets",
        type=_targets,
        default="auto",
        help="auto, all-linear, attention, module names with commas, or re:PATTERN (auto)",
    )
    g.add_argument("--rslora", action="store_true", help="scale alpha/√r in place of alpha/r")
    g.add_argument("--dora", action="store_true", help="train the magnitude of each output too")
    g.add_argument(
        "--train-modules",
        type=_modules,
        default=(),
        help="train full copies of embed_tokens, lm_head or both beside the adapter",
    )
    g.add_argument(
        "--untie",
        action="store_true",
        help="make head and embedding two parameters where they are one",
    )
    g.add_argument(
        "--dtype",
        choices=("auto", "fp32", "bf16", "fp16"),
        default="auto",
        help="what the model computes in; auto: fp32 on the CPU, else bf16, or fp16 without it "
        "(auto)",
    )
    g.add_argument(
        "--gradient-checkpointing",
        choices=("auto", "on", "off"),
        default="auto",
        help="compute each block again in the backward pass, for memory (auto)",
    )
    g.add_argument(
        "--attention-backend",
        choices=("auto", "sdpa", "flash-attn-2", "flex"),
        default="auto",
        help="kernels of the attention; sdpa is there everywhere (auto)",
    )
    g.add_argument(
        "--kernel-backend",
        choices=("native", "liger"),
        default="native",
        help="kernels of norms, rotary embedding and gates; liger needs CUDA (native)",
    )
    g.add_argument(
        "--loss-chunk",
        type=_chunk,
        metavar="BYTES",
        help="bytes of logits that exist at once (64MiB on the CPU, 256MiB on devices)",
    )
    g.add_argument(
        "--trust-remote-code",
        action="store_true",
        help="run the Python files that come with the model",
    )


def _training_flags(g: Any) -> None:
    g.add_argument(
        "--micro-batch-size",
        type=_auto(_number("--micro-batch-size", int, 1, 4096)),
        metavar="N",
        help="bins in one forward pass; auto: as many of a step's --grad-accum bins as fit (auto)",
    )
    g.add_argument(
        "--grad-accum",
        type=_number("--grad-accum", int, 1, 65536),
        default=4,
        help="micro-batches of one step of a rank (4)",
    )
    g.add_argument(
        "--batch-tokens",
        type=_number("--batch-tokens", int, 1, 1e12),
        help="tokens of an island's step, in place of --grad-accum; rounded up to whole bins",
    )
    g.add_argument(
        "--optimizer",
        type=_optimizer,
        default="adamw",
        help="adamw, adamw-8bit (CUDA), sgd with the first of --betas as momentum (adamw)",
    )
    g.add_argument(
        "--inner-lr",
        type=_auto(_number("--inner-lr", float, 0, 10)),
        help="peak of the learning rate; auto: 3e-4 for LoRA, 1e-5 for full tuning (auto)",
    )
    g.add_argument(
        "--weight-decay",
        type=_auto(_number("--weight-decay", float, 0, 1)),
        help="of matrices that are no embedding; auto: 0 for LoRA, 0.01 for full tuning (auto)",
    )
    g.add_argument(
        "--betas",
        type=_betas,
        default=(0.9, 0.999),
        metavar="B1,B2",
        help="moments of AdamW (0.9,0.999)",
    )
    g.add_argument(
        "--clip",
        type=_number("--clip", float, 0, 1e9, open_low=True),
        default=1.0,
        help="largest gradient norm (1.0)",
    )
    g.add_argument(
        "--schedule",
        choices=("cosine", "linear", "constant", "wsd"),
        default="cosine",
        help="the rate after warm-up, over the tokens of all islands (cosine)",
    )
    g.add_argument(
        "--warmup",
        type=_percent("--warmup"),
        default=0.03,
        help="share of the run until the full learning rate (3%%)",
    )
    g.add_argument(
        "--min-lr-ratio",
        type=_number("--min-lr-ratio", float, 0, 1),
        default=0.1,
        help="share of the peak that is left at the end (0.1)",
    )
    g.add_argument(
        "--decay-share",
        type=_percent("--decay-share"),
        default=0.2,
        help="last share of the run, in which wsd decays (20%%)",
    )
    g.add_argument(
        "--seed",
        type=_number("--seed", int, 0, 2**63 - 1),
        default=0,
        help="first values of the adapter and order of the rows; equal on all islands (0)",
    )
    g.add_argument(
        "--deterministic",
        action="store_true",
        help="the same bits each time on devices too, which is slower; a CPU needs no flag for it",
    )
    g.add_argument(
        "--device",
        choices=("auto", "cpu", "cuda"),
        default="auto",
        help="where it computes (auto)",
    )
    g.add_argument(
        "--threads",
        type=_number("--threads", int, 1, 1024),
        help="threads of one operation on the CPU",
    )
    g.add_argument(
        "--nan-policy",
        choices=("skip", "stop"),
        default="skip",
        help="a non-finite step is left out, or ends the island (skip)",
    )


def _limit_flags(g: Any) -> None:
    g.add_argument(
        "--epochs",
        type=_number("--epochs", int, 1, 1e6),
        help="stop after this many passes over the island's rows",
    )
    g.add_argument(
        "--tokens",
        type=_count,
        help="stop when the run has trained this many tokens; k, M, B, T are allowed",
    )
    g.add_argument(
        "--local-steps",
        type=_number("--local-steps", int, 1, 1e12),
        help="stop after exactly this many steps of this island",
    )


def _snapshot_flags(g: Any) -> None:
    g.add_argument(
        "--snapshot-every",
        type=_number("--snapshot-every", float, 0, 1e7, open_low=True),
        default=300.0,
        help="seconds between snapshots, at least 30 (300)",
    )
    g.add_argument(
        "--snapshot-keep",
        type=_number("--snapshot-keep", int, 1, 1000),
        default=2,
        help="newest snapshots that stay (2)",
    )
    g.add_argument(
        "--snapshot-store",
        metavar="URL",
        help="copy snapshots there too, below RUN/seat-N, and go on from there on another disk: "
        "s3://, gs://, az:// or file://",
    )
    g.add_argument(
        "--preempt-grace",
        type=_number("--preempt-grace", float, 1, 1e6),
        default=25.0,
        help="seconds after the first TERM, INT or USR1 in which step and snapshot must end (25)",
    )
    g.add_argument(
        "--resume-from",
        metavar="DIR",
        help="snapshot to begin with, in place of the newest in --out-dir",
    )
    g.add_argument(
        "--allow-weights-only",
        action="store_true",
        help="--resume-from may name weights without moments, such as an adapter",
    )


def _island_flags(g: Any) -> None:
    g.add_argument(
        "--ranks",
        type=_number("--ranks", int, 1, 1024),
        default=1,
        help="processes that compute each step together, on one machine (1)",
    )
    g.add_argument(
        "--shard",
        choices=("auto", "ddp", "fsdp"),
        default="auto",
        help="each rank has the whole model (ddp) or a share of it (fsdp); auto: fsdp where the "
        "model does not fit one device (auto)",
    )
    g.add_argument(
        "--syncer",
        type=_syncer,
        help="HOST:PORT or @endpoint.json; without it the island trains alone",
    )
    g.add_argument("--run-id", default="", help="the run's id, as the syncer has it")
    g.add_argument("--seat", type=_number("--seat", int, 0, 65535), help="this island's place")
    g.add_argument(
        "--seats",
        type=_number("--seats", int, 1, 65536),
        default=1,
        help="places in the run; position i of the order belongs to seat i mod seats",
    )
    g.add_argument("--token-file", help="file with this seat's key; this, or the three TLS files")
    g.add_argument("--tls-cert", help="certificate that names yeto://RUN/seat/N (PEM)")
    g.add_argument("--tls-key", help="its private key, mode 0600 (PEM)")
    g.add_argument("--tls-ca", help="the CA that signed all certificates of the run (PEM)")
    g.add_argument(
        "--insecure", action="store_true", help="allow plain TCP to a syncer on another machine"
    )
    g.add_argument(
        "--fragments",
        type=_number("--fragments", int, 1, 65536),
        default=8,
        help="parts in which the trained tensors are merged (8)",
    )
    g.add_argument(
        "--fragment-pattern",
        choices=("binpack", "strided"),
        default="binpack",
        help="how tensors are dealt to fragments: by size, or layers in turn (binpack)",
    )
    g.add_argument(
        "--matrix-merge", choices=("rda", "avg"), default="rda", help="merge of matrices (rda)"
    )
    g.add_argument(
        "--streams",
        type=_number("--streams", int, 0, 64),
        default=4,
        help="data streams to the syncer (4)",
    )
    g.add_argument(
        "--max-alone",
        type=_number("--max-alone", float, 1, 1e7),
        default=600.0,
        help="seconds without the syncer after which the island pauses (600)",
    )
    g.add_argument("--device-text", default="", help="what status shows as this island's device")


def _output_flags(g: Any) -> None:
    g.add_argument("--run-dir", help="the run's folder; gives --out-dir its default")
    g.add_argument("--out-dir", help="folder for metrics.jsonl and adapter/")
    g.add_argument(
        "--log-every",
        type=_auto(_number("--log-every", int, 1, 1e9)),
        metavar="N",
        help="steps between two lines of metrics.jsonl; auto: 10, fewer in a run of less than 500 "
        "(auto)",
    )
    g.add_argument(
        "--eval-rows",
        type=_number("--eval-rows", int, 1, 1e9),
        default=512,
        help="at most this many held-out rows are evaluated (512)",
    )
    g.add_argument(
        "--eval-every",
        type=_percent("--eval-every"),
        default=0.05,
        help="share of the run between two evaluations; 0: only before and after (5%%)",
    )
    g.add_argument(
        "--early-stop",
        type=_early_stop,
        metavar="RULE",
        help="end the run when its held-out loss gets no better: patience=N,min-delta=X (off)",
    )
    g.add_argument(
        "--eval-worker",
        action="store_true",
        help="evaluate in a process with a model of its own, while the island trains on",
    )
    g.add_argument(
        "--keep-best",
        type=_number("--keep-best", int, 0, 1),
        default=1,
        help="1: best/ holds the version with the lowest held-out loss (1)",
    )
    g.add_argument("--sample-prompt", help="answered before and after training")


def _check_tuning(values: dict[str, Any]) -> None:
    """What cannot be trained together."""
    full = values["tuning"] == "full"
    adapter = [f"--{n.replace('_', '-')}" for n in ("dora", "rslora", "train_modules") if values[n]]
    if full and values["base_quantization"] != "none":
        raise YetoError(
            "E_CONFLICT",
            "--base-quantization nf4 and --tuning full exclude each other",
            hint="4-bit codes cannot be trained: leave one of them out",
        )
    if values["shard"] == "fsdp" and values["base_quantization"] != "none":
        raise YetoError(
            "E_NOT_IN_BUILD",
            "--shard fsdp with --base-quantization nf4 is not in this build",
            hint="take --shard ddp: 4-bit codes are small enough for each rank to have them all",
        )
    if full and adapter:
        raise YetoError(
            "E_CONFLICT",
            f"{adapter[0]} and --tuning full exclude each other",
            hint="full tuning has no adapter, and trains head and embedding already",
        )
    plain = not full and values["base_quantization"] == "none" and values["shard"] != "fsdp"
    if values["kernel_backend"] == "liger" and not plain:
        raise YetoError(
            "E_CONFLICT",
            "--kernel-backend liger excludes --tuning full, nf4 and --shard fsdp",
            hint="use --kernel-backend native",
        )


def _check_evaluation(values: dict[str, Any]) -> None:
    held_out = values["recipe"].keys() & {"val_data", "val_rows", "val_fraction"}
    for name in ("early_stop", "eval_worker"):
        if values[name] and not (values["eval_every"] and held_out):
            raise YetoError(
                "E_CONFLICT",
                f"--{name.replace('_', '-')} needs held-out rows and --eval-every",
                hint="add --val-data FILE or --val-rows N",
            )
    if values["eval_worker"] and values["shard"] == "fsdp":
        raise YetoError(
            "E_CONFLICT",
            "--eval-worker and --shard fsdp exclude each other",
            hint="the worker needs the whole model; without it the ranks evaluate together",
        )


def _check_credentials(values: dict[str, Any]) -> None:
    """By what the island proves its seat: a key file, or certificate, key and CA."""
    files = {name: values[f"tls_{name}"] for name in ("cert", "key", "ca")}
    missing = [f"--tls-{name}" for name, path in files.items() if path is None]
    if len(missing) == len(files):
        return
    if missing:
        raise YetoError(
            "E_USAGE",
            f"{' and '.join(missing)} missing",
            hint="TLS needs --tls-cert, --tls-key and --tls-ca together",
        )
    for name in ("token_file", "insecure"):
        if values[name]:
            flag = "--" + name.replace("_", "-")
            raise YetoError(
                "E_CONFLICT",
                f"{flag} and --tls-cert exclude each other",
                hint=f"with TLS the certificate says which seat this is: leave {flag} out",
            )


def _resolve_auto(values: dict[str, Any]) -> None:
    """Defaults that depend on what is trained."""
    full = values.get("tuning") == "full"
    if values["inner_lr"] is None:
        values["inner_lr"] = 1e-5 if full else 3e-4
    if values["weight_decay"] is None:
        values["weight_decay"] = 0.01 if full else 0.0
    if values["eval_worker"] or values["kernel_backend"] == "liger":
        values["shard"] = "ddp"
    if values["schedule"] == "wsd" and values["warmup"] + values["decay_share"] > 1:
        raise YetoError(
            "E_CONFLICT",
            "--warmup and --decay-share are more than the whole run together",
            hint="lower one of them",
        )


def parse(argv: Sequence[str] | None = None) -> Options:
    """The effective flags. Raises YetoError with exit code 64; `--help` leaves by SystemExit."""
    values = vars(parser().parse_args(argv))
    recipe = take_recipe(values)
    values.update(recipe=recipe, model=recipe["model"])
    seat, seats = values["seat"], values["seats"]
    if seat is not None and seat >= seats:
        raise YetoError(
            "E_RANGE",
            f"--seat {seat} is out of range with --seats {seats}",
            hint=f"give a seat from 0 to {seats - 1}",
        )
    if values["syncer"] and seats > 1 and seat is None:
        raise YetoError(
            "E_CONFLICT",
            f"--seats {seats} needs --seat",
            hint="the seat decides which rows this island trains",
        )
    if values["syncer"] and values["snapshot_store"] and seat is None:
        raise YetoError(
            "E_CONFLICT",
            "--snapshot-store needs --seat in a run with a syncer",
            hint="all islands copy to one place; the seat keeps them apart",
        )
    _check_tuning(values)
    _check_evaluation(values)
    _check_credentials(values)
    _resolve_auto(values)
    values["keep_best"] = bool(values["keep_best"])
    if values["out_dir"] is None and values["run_dir"]:
        values["out_dir"] = f"{values['run_dir']}/islands/{seat or 0}"
    if values["out_dir"] is None:
        if not values["check"]:
            raise YetoError("E_USAGE", "--out-dir is needed", hint="where metrics and adapter go")
        values["out_dir"] = ""
    return Options(**values)
