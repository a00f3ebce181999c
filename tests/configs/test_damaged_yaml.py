# SPDX-License-Identifier: Apache-2.0
"""A damaged file is refused with its line, or means what it means to PyYAML."""

import json
import os
import random
import re
import subprocess

import pytest
import yaml

from yeto.bridge.credentials.login import read_yaml
from yeto.errors import YetoError

OWN = """model: "org/model"  # a comment
data: [org/a, 'org/b']
training:
  lora-r: 8
  dora: true
gpu: aws:1xl4
max-cost: 20
"""
TRL = """model_name_or_path: "org/model"
dataset_name: 'org/rows'
use_peft: true
lora_r: &rank 8
lora_alpha: *rank
lora_target_modules:
  - q_proj
  - "v_proj"
num_train_epochs: 1
"""
AXOLOTL = """base_model: org/model
datasets:
  - {path: "org/rows", type: alpaca}
learning_rate: 0.0002
sequence_len: 128
"""
HOSTS = """- {host: "box1", gpu: 1xl4, price: 2}
- host: box2
  gpu: '1xl4'
  price: 1
"""
STRAYS = [*"\"'\"'[]{},#*!|>%@?- \\\n\r\x04", ": ", "- ", "\n---\n", "\n...\n", "\n<<<<<<< HEAD\n"]


@pytest.fixture
def read(tmp_path):
    """Gives what Yeto has understood (None after an error), and its messages."""

    def run(text, is_hosts=False, encoding="utf-8"):
        (tmp_path / ("hosts.yaml" if is_hosts else "run.yaml")).write_bytes(text.encode(encoding))
        line = "launch --config=run.yaml --print-config"
        if is_hosts:
            line = "shape --model=llama31-8b --offline --json --gpu=ssh:1xl4@box1,ssh:1xl4@box2"
        env = os.environ | {"YETO_HOME": str(tmp_path)}
        done = subprocess.run(
            [env["YETO_BIN"], *line.split()], cwd=tmp_path, env=env, capture_output=True, text=True
        )
        if done.returncode != 0:
            return None, done.stdout + done.stderr
        if is_hosts:
            return [one["price"]["usd_h"] for one in json.loads(done.stdout)["islands"]], ""
        return [line for line in done.stdout.split("\n") if not line.startswith("#")], done.stdout

    return run


def damage(text, draw):
    at = draw.choice([found.start() for found in re.finditer(r"\b|\W", text)])
    stray = text[:at] + draw.choice(STRAYS) + text[at:]
    return draw.choice([stray, stray, stray, text[:at] + text[at + 1 :], text[:at]])


def plain(node):
    """Scalars stay text, since Yeto types a value by its flag."""
    if node is None or node.tag.endswith(":null"):
        return None
    if isinstance(node, yaml.MappingNode):
        return {plain(key): plain(value) for key, value in node.value}
    return node.value if isinstance(node.value, str) else [plain(one) for one in node.value]


@pytest.mark.parametrize("whole", [OWN, TRL, AXOLOTL, HOSTS], ids="own trl axolotl hosts".split())
@pytest.mark.parametrize(
    "count", [60, pytest.param(1000, marks=pytest.mark.slow(reason="reads many files"))]
)
def test_damaged_files_are_read_as_pyyaml_reads_them(read, whole, count):
    is_hosts = whole is HOSTS
    intended, said = read(whole, is_hosts)
    assert intended, said
    for text in sorted({damage(whole, random.Random(seed)) for seed in range(count)}):
        ours, said = read(text, is_hosts)
        try:
            yaml.safe_load(text)
        except yaml.YAMLError:  # Damage that changes nothing may pass, such as a last `---`.
            assert ours == intended or re.search(r"\.yaml:\d+", said), (text, said)
        else:
            if "only where an alias uses it" in said:  # JSON has no anchors.
                continue
            assert ours == read(json.dumps(plain(yaml.compose(text))), is_hosts)[0], (text, said)


@pytest.mark.parametrize(
    "text, line, words",
    [
        (OWN.replace("aws", '"aws'), 6, "quote is not closed"),
        (TRL.replace("rows'", "rows"), 2, "quote is not closed"),
        (HOSTS.replace("l4'", "l4"), 3, "quote is not closed"),
        (TRL.replace("use_peft", "---\nuse_peft"), 3, "second document"),
        (HOSTS.replace("- host", "---\n- host"), 2, "second document"),
        (OWN.replace("max-cost", "%max-cost"), 7, "cannot begin with %"),
        (TRL.replace("epochs: 1", "epochs:1"), 9, "a colon and a space"),
        (TRL.replace("true", "!true"), 3, "needs quotes"),
        (OWN.replace("true", "flase"), 5, "neither true nor false"),
        (TRL.replace("true", "flase"), 3, "neither true nor false"),
        (TRL + "use_dora: flase", 10, "neither true nor false"),
        (AXOLOTL + "train_on_inputs: [false]", 6, "neither true nor false"),
    ],
    ids=lambda value: str(value)[:5],
)
def test_the_error_names_the_damage_and_its_line(read, text, line, words):
    ours, said = read(text, text.startswith("-"))
    assert ours is None and f".yaml:{line}" in said and words in said, said


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be", "utf-32"])
def test_utf16_is_refused_by_name(read, encoding):
    values, said = read(OWN, encoding=encoding)
    assert values is None and "save it as UTF-8" in said


def test_files_from_windows_are_read_and_checked(read):
    encoding = "utf-8-sig"
    text = f"%YAML 1.1\n---\n# Größe\n{OWN}...\n".replace("\n", "\r\n")
    assert read(text, encoding=encoding) == read(OWN)
    assert (
        "run.yaml:9" in read(text.replace("aws", '"aws').replace("...", ""), encoding=encoding)[1]
    )


def test_a_file_with_credentials_gets_the_line_but_is_not_quoted(tmp_path):
    (tmp_path / "config.yaml").write_text("user: me\nkey: opensesame: x\n")
    with pytest.raises(YetoError, match="line 2") as caught:
        read_yaml(tmp_path / "config.yaml")
    assert "opensesame" not in caught.value.text()
