# SPDX-License-Identifier: Apache-2.0
"""Flags: ranges, types, conflicts; every refusal names the flag and the value."""

import dataclasses
import pickle
import re
import subprocess
import sys

import pytest
from shared.paths import PYTHON_SOURCES

from yeto.errors import YetoError
from yeto.learner.automatic import choose_training
from yeto.learner.cli import main
from yeto.learner.data.training import Epoch
from yeto.learner.options import Options, parse

NEEDED = ["--model", "m", "--data", "d", "--out-dir", "o"]


def options(*flags: str) -> Options:
    return parse([*NEEDED, *flags])


@pytest.mark.parametrize(
    "flag, value",
    [
        ("--seq-len", "7"),
        ("--micro-batch-size", "0"),
        ("--grad-accum", "-1"),
        ("--lora-r", "0"),
        ("--lora-alpha", "0"),
        ("--lora-dropout", "1"),
        ("--inner-lr", "-0.1"),
        ("--inner-lr", "nan"),
        ("--inner-lr", "inf"),
        ("--weight-decay", "-1"),
        ("--betas", "0.9,1"),
        ("--betas", "1,0.9"),
        ("--clip", "0"),
        ("--warmup", "-1"),
        ("--warmup", "101"),
        ("--min-lr-ratio", "1.1"),
        ("--snapshot-keep", "0"),
        ("--preempt-grace", "0"),
        ("--ranks", "0"),
        ("--epochs", "0"),
        ("--tokens", "0"),
        ("--tokens", "0k"),
        ("--tokens", "0.0005k"),
        ("--tokens", "1001T"),
        ("--local-steps", "0"),
        ("--seed", "-1"),
        ("--threads", "0"),
        ("--fragments", "0"),
        ("--seats", "0"),
        ("--streams", "65"),
        ("--max-alone", "0"),
        ("--log-every", "0"),
        ("--eval-rows", "0"),
        ("--seat", "1"),
    ],
)
def test_a_number_out_of_range_is_refused(flag: str, value: str) -> None:
    with pytest.raises(YetoError) as caught:
        options(flag, value)
    assert caught.value.code == "E_RANGE" and caught.value.exit_code == 64
    assert caught.value.what.startswith(flag) and value in caught.value.what
    assert caught.value.hint


@pytest.mark.parametrize(
    "flag, value",
    [
        ("--seq-len", "many"),
        ("--lora-r", "1.5"),
        ("--inner-lr", "fast"),
        ("--betas", "0.9"),
        ("--betas", "a,b"),
        ("--syncer", "here"),
        ("--syncer", "host:99999"),
        ("--syncer", "@"),
        ("--lora-targets", "a,,b"),
    ],
)
def test_a_value_of_the_wrong_type_is_refused(flag: str, value: str) -> None:
    with pytest.raises(YetoError) as caught:
        options(flag, value)
    assert caught.value.code == "E_TYPE"
    assert flag in caught.value.what and value in caught.value.what


@pytest.mark.parametrize(
    "flags, code",
    [
        (["--syncer", "h:1", "--seats", "2"], "E_CONFLICT"),
        (["--no-such-flag"], "E_FLAG_UNKNOWN"),
        (["--seq"], "E_FLAG_UNKNOWN"),
        (["--overlong", "cut"], "E_USAGE"),
        (["--seq-len"], "E_USAGE"),
        (["--optimizer", "lion"], "E_NOT_IN_BUILD"),
    ],
)
def test_flags_that_cannot_stand_are_refused(flags: list[str], code: str) -> None:
    with pytest.raises(YetoError) as caught:
        options(*flags)
    assert caught.value.code == code and caught.value.exit_code == 64


def test_edges_of_ranges_pass() -> None:
    got = options(
        "--seq-len",
        "8",
        "--inner-lr",
        "0",
        "--betas",
        "0,0",
        "--warmup",
        "0",
        "--seed",
        str(2**63 - 1),
        "--syncer",
        "@endpoint.json",
        "--max-dropped",
        "0",
    )
    assert (got.seq_len, got.inner_lr, got.betas, got.warmup) == (8, 0.0, (0.0, 0.0), 0)
    assert got.syncer == "@endpoint.json" and got.recipe["max_dropped"] == "0"


@pytest.mark.parametrize(
    "text, tokens", [("12", 12), ("2k", 2000), ("1.5M", 1_500_000), ("20B", 20 * 10**9)]
)
def test_tokens_may_have_a_unit(text: str, tokens: int) -> None:
    assert options("--tokens", text).tokens == tokens


def test_defaults() -> None:
    got = options()
    assert (got.seq_len, got.micro_batch_size, got.grad_accum, got.lora_r) == (2048, None, None, 16)
    assert (got.lora_alpha, got.inner_lr, got.clip, got.warmup) == (32.0, None, 1.0, 0.03)
    assert (got.fragments, got.matrix_merge, got.nan_policy, got.seats) == (8, "rda", "skip", 1)


@pytest.mark.parametrize(
    ("flags", "rate"),
    [
        ("", 1e-3),
        ("--inner-lr 2e-4", 2e-4),
        ("--tuning full", 1e-5),
        ("--model-kind diffusion", 1e-4),
        ("--training-mode rl --reward-function math", 1e-5),
    ],
)
def test_muon_gets_a_higher_rate_only_for_lora_sft_of_a_language_model(flags, rate) -> None:
    given = options("--optimizer", "muon", "--seats", "2", *flags.split())
    assert choose_training(given, Epoch(10**6, 10**8)).options.inner_lr == rate


def test_the_run_folder_gives_the_output_folder() -> None:
    base = ["--model", "m", "--data", "d", "--run-dir", "/r"]
    assert parse([*base, "--seat", "2", "--seats", "3"]).out_dir == "/r/islands/2"
    assert parse([*base, "--out-dir", "/o"]).out_dir == "/o"
    with pytest.raises(YetoError, match="--out-dir"):
        parse(["--model", "m", "--data", "d"])
    assert parse(["--check", "--model", "m", "--data", "d"]).check


def test_errors_reach_stderr_with_their_exit_code(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*NEEDED, "--lora-r", "0"]) == 64
    out, err = capsys.readouterr()
    assert out == "" and re.match(r"error\[E_RANGE\]: --lora-r\W+0\W.*\n  hint: ", err)


def test_help_and_refusals_load_no_framework() -> None:
    root = PYTHON_SOURCES
    code = (
        "import sys; sys.path.insert(0, sys.argv[1])\n"
        "import yeto\nfrom yeto.learner.cli import main\n"
        "assert main(['--model']) == 64\n"
        "try:\n  main(['--help'])\nexcept SystemExit as leave:\n  assert leave.code == 0\n"
        "heavy = {'torch', 'transformers', 'peft', 'numpy'} & set(sys.modules)\n"
        "assert not heavy, heavy\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code, str(root)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "example:" in done.stdout


TLS = ["--tls-cert", "c.pem", "--tls-key", "k.pem", "--tls-ca", "ca.pem"]


def test_certificates_take_the_place_of_the_key_file() -> None:
    got = options(*TLS, "--syncer", "10.0.0.1:29400")
    assert (got.tls_cert, got.tls_key, got.tls_ca) == ("c.pem", "k.pem", "ca.pem")
    assert got.token_file is None and not got.insecure
    assert options("--insecure", "--token-file", "k").insecure


@pytest.mark.parametrize(
    ("flags", "code", "text"),
    [
        (TLS[:2], "E_USAGE", "--tls-key is missing"),
        (TLS[2:], "E_USAGE", "--tls-cert is missing"),
        ([*TLS, "--token-file", "k"], "E_CONFLICT", "--token-file and --tls-cert"),
        ([*TLS, "--insecure"], "E_CONFLICT", "--insecure and --tls-cert"),
    ],
)
def test_half_a_set_of_certificates_is_refused(flags: list[str], code: str, text: str) -> None:
    with pytest.raises(YetoError) as caught:
        options(*flags)
    assert (caught.value.code, text in caught.value.what) == (code, True), caught.value.what
    assert caught.value.hint


def test_a_stored_run_keeps_the_values_of_removed_flags() -> None:
    kept = options("--upgraded=fragment-pattern=strided", "--upgraded=pack-lookahead=8")
    assert (kept.fragment_pattern, kept.pack_lookahead) == ("strided", 8)
    assert (options().fragment_pattern, options().pack_lookahead) == ("binpack", 64)


@pytest.mark.parametrize(
    "flag, text, value",
    [
        ("clip", "1e9", 1e9),
        ("seed", str(2**63 - 1), 2**63 - 1),
        ("epochs", "1_000_000", 10**6),
        ("local-steps", str(10**12), 10**12),
        ("snapshot-every", "1e7", 1e7),
        ("fragments", "+65536", 65536),
        ("max-alone", "1e7", 1e7),
        ("log-every", str(10**9), 10**9),
        ("eval-rows", str(10**9), 10**9),
        ("tokens", "1.1k", 1100),
        ("loss-chunk", "0", 1),
        ("loss-chunk", "64MiB", 64 << 20),
        ("warmup", "10%", 0.1),
        ("nf4-double", "off", False),
        ("run-id", "", ""),
        ("out-dir", "caf\udce9", "caf\udce9"),
        ("island-backend", "my.backend", "my.backend"),
    ],
)
def test_values_have_the_type_of_their_row(flag: str, text: str, value: object) -> None:
    got = getattr(options(f"--{flag}", text), flag.replace("-", "_"))
    assert got == value and type(got) is type(value)


def test_the_last_of_repeated_values_wins_unless_the_flag_collects_them() -> None:
    got = options("--seed=1", "--seed=2", "--data=e", "--stream-workers=0")
    assert got.seed == 2
    assert got.recipe == {"model": "m", "data": ["d", "e"], "stream_workers": "0"}


def test_options_are_a_frozen_dataclass_that_can_be_pickled() -> None:
    got = dataclasses.replace(options("--early-stop=patience=2", "--val-rows=1"), tuning="full")
    assert pickle.loads(pickle.dumps(got)) == got and got.trains_vocabulary
    with pytest.raises(dataclasses.FrozenInstanceError):
        got.seed = 1


def test_the_source_reads_no_option_that_the_table_lacks() -> None:
    root = PYTHON_SOURCES / "yeto"
    texts = [file.read_text() for file in root.rglob("*.py")]
    source = "".join(text for text in texts if "from yeto.learner.options import" in text)
    read = set(re.findall(r"(?<!learner\.)(?<![a-z]_)options\.(\w+)", source))
    got = options()
    assert len(read) > 50 and [name for name in read if not hasattr(got, name)] == []


def test_a_flag_without_effect_gets_a_warning_unless_launch_passed_it(capsys) -> None:
    line = ["--model=m", "--data=d", "--out-dir=o", "--tuning=full", "--lora-rank=8"]
    assert parse(line).lora_r == 8
    assert capsys.readouterr().err == "warning: --lora-rank has no effect with --tuning full\n"
    parse([*line, "--run-dir=run"])
    assert capsys.readouterr().err == ""


def test_a_value_may_hold_a_line_break():
    words = ["--model", "m", "--data", "d", "--out-dir", "o", "--sample-prompt", "a\nb"]
    options = parse([*words, "--template-arg", "system=x\ny", "--template-arg", "z=1"])
    assert options.sample_prompt == "a\nb"
    assert options.recipe["template_arg"] == ["system=x\ny", "z=1"]
