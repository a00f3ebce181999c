# SPDX-License-Identifier: Apache-2.0
"""Goal: odd files get a clear refusal, and users' text cannot control the terminal.

Method: the real executable ($YETO_BIN) on small folders.
"""

import json
import os
import re
import subprocess
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file
from shared.models.chat_fixtures import make_tokenizer
from shared.runs.shape_fixtures import CONFIG

from yeto.json_text import parse_json

ESCAPES = "\x1b]0;title\x07\x1b[8m\r\u009b2J"
SHOWN = "␛]0;title␇␛[8m␍\\u009b2J"
CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f]")
COMMANDS = {
    "merge": "merge --adapter adapter --base model --out merged",
    "shape": "shape --offline --model ./model --gpu aws:8xh100",
    "data": "data check --model model --data rows.jsonl",
}


@pytest.fixture
def yeto(tmp_path):
    """Returns the exit code and all output, with carriage returns as they were printed."""

    def run(*args):
        done = subprocess.run(
            [os.environ["YETO_BIN"], *map(str, args)],
            env=dict(os.environ, YETO_HOME=str(tmp_path / "home"), HF_HUB_OFFLINE="1"),
            cwd=tmp_path,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=300,
        )
        return done.returncode, done.stdout.decode()

    return run


def test_control_characters_in_rows_and_names_are_shown_as_signs(yeto, tmp_path):
    make_tokenizer("chatml").save_pretrained(tmp_path / "model")
    rows = tmp_path / f"rows{ESCAPES.replace('[', '')}.jsonl"
    turns = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": ESCAPES}]
    rows.write_text(json.dumps({"messages": turns}) + "\n")
    data = ("--model", "model", "--data", rows)

    code, preview = yeto("data", "preview", *data)
    assert code == 0 and SHOWN in preview, preview
    built, listed = yeto("data", "build", *data)[1], yeto("data", "ls")[1]
    missing = yeto("merge", "--adapter", ESCAPES, "--out", "merged")[1]
    for text in (preview, built, listed, missing):
        assert not CONTROL.search(text), text
    assert "␛" in listed and "␛" in missing

    as_json = yeto("data", "preview", *data, "-o", "json")[1]
    assert not CONTROL.search(as_json)
    assert ESCAPES in "".join(piece["text"] for piece in json.loads(as_json)["rows"][0]["pieces"])


def nest_deeply(file):
    rest = file.read_text().lstrip()[1:]
    file.write_text('{"note": ' + "[" * 200_000 + "]" * 200_000 + ", " + rest)


@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("adapter/adapter_config.json", "merge"),
        ("model/config.json", "merge"),
        ("model/config.json", "shape"),
        ("model/config.json", "data"),
        ("model/tokenizer_config.json", "data"),
        ("model/generation_config.json", "data"),
    ],
)
def test_deep_nesting_in_a_json_file_is_refused_by_name(yeto, tmp_path, name, command):
    model, adapter = tmp_path / "model", tmp_path / "adapter"
    make_tokenizer("chatml").save_pretrained(model)
    (model / "config.json").write_text(json.dumps(CONFIG))
    (model / "generation_config.json").write_text('{"eos_token_id": 0}')
    layer = "model.layers.0.self_attn.q_proj"
    save_file({f"{layer}.weight": np.ones((4, 4), np.float32)}, model / "model.safetensors")
    adapter.mkdir()
    settings = {"peft_type": "LORA", "r": 4, "lora_alpha": 4, "target_modules": ["q_proj"]}
    (adapter / "adapter_config.json").write_text(json.dumps(settings))
    factors = {
        f"base_model.model.{layer}.lora_{side}.weight": np.ones((4, 4), np.float32) for side in "AB"
    }
    save_file(factors, adapter / "adapter_model.safetensors")
    (tmp_path / "rows.jsonl").write_text('{"text": "Hello"}\n')
    nest_deeply(tmp_path / name)

    code, text = yeto(*COMMANDS[command].split())

    assert code == 65 and "nested too deeply" in text and Path(name).name in text, text


def test_python_allows_200_levels_of_nesting():
    assert parse_json("[" * 200 + "1" + "]" * 200)
    with pytest.raises(ValueError, match="nested too deeply"):
        parse_json("[" * 201 + "]" * 201)


def test_islands_of_a_pool_cost_what_their_own_hosts_cost(yeto, tmp_path):
    (tmp_path / "home").mkdir()
    (tmp_path / "home" / "hosts.yaml").write_text(
        "- {host: a, gpu: 8xh100, pool: lab, price: 1}\n"
        "- {host: b, gpu: 8xh100, pool: lab, price: 9}\n"
    )
    (tmp_path / "config.json").write_text(json.dumps(CONFIG))
    plan = ("shape", "--offline", "--model", tmp_path, "--gpu")
    code, text = yeto(*plan, "2*ssh:8xh100@pool/lab")
    assert code == 0 and "10.00" in text and "too few" not in text, text
    for fleet in ("3*ssh:8xh100@pool/lab", "ssh:8xh100@pool/Lab"):
        assert "the pools are: lab" in yeto(*plan, fleet)[1]
