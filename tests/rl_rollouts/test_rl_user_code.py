# SPDX-License-Identifier: Apache-2.0
"""What is copied for the islands, and that the copy is what runs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from shared.combinations import VARIANT
from shared.rl.rl_prompt_fixtures import rl_options

from yeto.errors import YetoError
from yeto.rl.user import user_code


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def pack(folder, *flags):
    digest = user_code.pack(rl_options("unused", *flags), folder)
    return digest, {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


@pytest.fixture(autouse=True)
def _launch_directory(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def test_a_package_and_its_imports_are_copied_without_secrets(tmp_path):
    wanted = {
        "pkg/__init__.py": "",
        "pkg/score.py": "import json, helper\ndef f(sample):\n    from loose.used import x",
        "pkg/data/tokenizer.json": "{}",
        "helper.py": "open('words.txt'); open('api_key.txt'); open('.env'); import secrets",
        "words.txt": "a",
        "loose/used.py": "from . import near",
        "loose/near.py": "",
        "spec.toml": "",
        "schema.json": "{}",
    }
    left = ["unused.py", "loose/unused.py", "api_key.txt", ".env", "secrets.py", "pkg/.env"]
    left += ["pkg/.git/config", "pkg/__pycache__/a.pyc", "pkg/env/pyvenv.cfg", "pkg/env/lib/a.py"]
    left += ["pkg/credentials.json", "pkg/id_rsa", "pkg/server.pem", "pkg/large.bin"]
    key = f"-----BEGIN {'PRIVATE'} KEY-----\n{'A' * 64}"
    write(wanted | dict.fromkeys(left, "") | {"pkg/notes.txt": key})
    os.truncate("pkg/large.bin", user_code.DATA_FILE_BYTES_MAX + 1)
    os.symlink("../.env", "pkg/settings.txt")
    flags = ["--reward-function=pkg.score:f", "--reward-function=json-schema:schema.json"]
    flags += ["--reward-function=math", "--reward-function=json:loads"]
    assert pack(tmp_path / "code", *flags, "--rl-algorithm-spec=spec.toml")[1] == set(wanted)


@pytest.mark.parametrize(
    "files",
    [
        {"judge.py": "API_KEY = 'swordfish-3'"},
        {"judge.py": "import near", "near.py": "client = dict(token='swordfish-1')"},
        {"judge.py": "open('settings.json')", "settings.json": '{"a": "swordfish-1"}'},
    ],
)
def test_a_key_in_a_file_is_refused_and_not_copied(tmp_path, monkeypatch, files):
    monkeypatch.setenv("JUDGE_TOKEN", "swordfish-1")
    write(files)
    with pytest.raises(YetoError, match=f"{list(files)[-1]} cannot be sent") as refusal:
        pack(tmp_path / "code", "--reward-function=judge:score")
    assert "swordfish" not in refusal.value.text() and "--reward-env" in refusal.value.hint
    assert not any("swordfish" in path.read_text() for path in tmp_path.glob("code/*"))


def test_editing_after_launch_changes_nothing(tmp_path, monkeypatch):
    sources = {
        "../other/f.py": "from near import N\nimport shared\nvalue = N + shared.N",
        "../other/near.py": "N = 1",
        "shared.py": "N = 10",
        "f.py": "value = 100",
        "../path/found.py": "value = 1000",
    }
    write(sources)
    names = ["../other/f.py:value", "f.py:value", "found:value"]
    flags = [f"--reward-function={name}" for name in names]
    with monkeypatch.context() as launch:
        launch.setenv("PYTHONPATH", str(tmp_path / "path"))
        digest, _ = pack(tmp_path / "code", *flags)
        assert pack(tmp_path / "same", *flags)[0] == digest
        write(dict.fromkeys(sources, "N = value = 0"))
        assert pack(tmp_path / "edited", *flags)[0] != digest
    island = f"from yeto.rl.user.user_code import load; print([load(name) for name in {names}])"
    monkeypatch.setenv(user_code.VARIABLE, "../code")
    assert subprocess.check_output([sys.executable, "-c", island]) == b"[11, 100, 1000]\n"
    assert user_code.digest(tmp_path / "code") == digest


def test_two_modules_of_one_name_are_refused(tmp_path):
    write({f"{d}/{file}.py": "import utils" for d in "ab" for file in ("reward", "utils")})
    flags = ("--reward-function", "a/reward.py:f", "--reward-function", "b/reward.py:f")
    with pytest.raises(YetoError, match="two different modules called utils"):
        pack(tmp_path / "code", *flags)


@VARIANT
def test_too_much_code_and_a_missing_file_are_refused(tmp_path):
    write({"pkg/__init__.py": ""} | {f"pkg/{i}.bin": "" for i in range(5)})
    for path in Path("pkg").glob("*.bin"):
        os.truncate(path, user_code.DATA_FILE_BYTES_MAX)
    with pytest.raises(YetoError, match="exceeds 32 MiB"):
        pack(tmp_path / "code", "--rl-env=pkg:Game")
    with pytest.raises(YetoError, match="absent.py does not exist"):
        pack(tmp_path / "code", "--custom-agent-function-path=absent.py:run")


def test_functions_of_files_with_one_name_run_in_a_spawned_pool():
    write({"a b.c/mine.py": "def f(): return 1", "é_41/mine.py": "def f(): return 2"})
    code = (
        "import concurrent.futures as futures, multiprocessing\n"
        "from yeto.rl.user.user_code import load\n"
        "functions = load('a b.c/mine.py:f'), load('é_41/mine.py:f')\n"
        "with futures.ProcessPoolExecutor(1, multiprocessing.get_context('spawn')) as pool:\n"
        "    assert [pool.submit(f).result() for f in functions] == [1, 2]"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=900)
