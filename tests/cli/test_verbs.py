# SPDX-License-Identifier: Apache-2.0
"""Goal: what the verbs have in common, and the flags of status, logs, sweep and doctor.

Method: the real executable on run folders that are written by hand; nothing trains.
"""

import json
import os
import re
import socket
import sys
import time
import venv
import zipfile
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest
from shared.paths import ROOT, SHARED
from shared.runs.cli_fakes import Run, Yeto, write_program
from shared.runs.fake_runs import LAUNCH, yeto

assert yeto  # a fixture


def write_run(yeto: Yeto, number: int, state: str = "SUCCEEDED", **more: Any) -> Path:
    folder = yeto.runs / f"r{number}.{number:06}"
    (folder / "logs/learner").mkdir(parents=True)
    names = {"name": f"r{number}", "run_id": f"{number:026}"}
    record = {
        "schema": "yeto.run/1", "versions": {}, "flags": {}, "created_at": number,
        "islands": [{"slot": "local:1x1xcpu"}],
        "programs": dict.fromkeys(("syncer", "learner", "finish", "plot"), ["true"]),
    }  # fmt: skip
    (folder / "run.json").write_text(json.dumps(record | names | more))
    os.utime(folder / "run.json", (number, number))
    stored = {"schema": "yeto.state/1", "state": state, "islands": [], "syncer": {}}
    (folder / "state.json").write_text(json.dumps(stored | names))
    return folder


def objects(yeto: Yeto, *words: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in yeto(*words, "-o", "jsonl").stdout.splitlines()]


def doctor(yeto: Yeto, *words: str) -> dict[str, dict[str, str]]:
    return {row["check"]: row for row in objects(yeto, "doctor", *words)[0]["rows"]}


def test_c1_code_reads_no_flag_that_the_table_lacks() -> None:
    table = "".join(file.read_text() for file in ROOT.glob("src/yeto/config/flags/*.def"))
    reading = r'(?:flags|values|given)_?\.(?:text|has|given|on|integer|number|list)\(\s*"([^"]+)"'
    files = [*ROOT.glob("apps/yeto/*.cc"), *ROOT.glob("src/yeto/fleet/*/*.cc")]
    read = {name for file in files for name in re.findall(reading, file.read_text())}
    assert len(read) > 100 and not read - set(re.findall(r'\.name = "([^"]+)"', table))


def test_c3_c8_variables_and_presets_fill_what_is_unset_and_say_so(yeto: Yeto) -> None:
    line = (*LAUNCH, "--dry-run", "--outer=nesterov", "--outer-lr=0.5")
    yeto.env["YETO_CONTROL_STORE"] = "store"
    (plan,) = objects(yeto, *line, "--assistant-mask-mode=legacy")
    found = [plan["flags"][name] for name in ("outer-lr", "outer-momentum", "control-store")]
    assert [(one["value"], one["origin"]) for one in found] == [
        (0.5, "argv"), (0.9, "preset"), (str(yeto.folder / "store"), "env"),
    ]  # fmt: skip
    assert "0.28  (preset" in yeto("launch", "--outer=sgd", "--explain", "outer-lr").stdout
    assert yeto(*LAUNCH, "--dry-run", "--outer=direct").returncode == 0
    (refusal,) = objects(yeto, *LAUNCH, "--outer=direct", "--outer-lr=0.5", "--spot")
    assert [(one["code"], one["where"]["flag"]) for one in refusal["errors"]] == [
        ("E_CONFLICT", "--spot"), ("E_CONFLICT", "--outer-lr"),
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("verb", "flag"),
    [(verb, "control-store") for verb in ("status", "logs", "stop-run", "down")]
    + [("join", "workdir"), ("sweep", "clouds"), ("doctor", "gpu")],
)
def test_c4_c9_every_verb_takes_a_file_and_explains(yeto: Yeto, verb: str, flag: str) -> None:
    (yeto.folder / "run.yaml").write_text(f"lora-r: 8\n{flag}: x\n")
    for after in ([], [flag], [] if verb in ("sweep", "doctor") else ["demo"]):
        done = yeto(verb, "--config=run.yaml", "--explain", *after)
        assert done.returncode == 0 and f"--{flag} x  (config" in done.stdout, done.stderr
    assert not yeto.home.exists()


def test_fb13_a_list_has_the_newest_runs_and_all_that_are_not_over(yeto: Yeto) -> None:
    for number in range(53):
        write_run(yeto, number, "RUNNING" if number == 1 else "SUCCEEDED")
    assert [run["name"] for run in objects(yeto, "status", "--limit=2")] == ["r1", "r51", "r52"]
    assert len(objects(yeto, "status", "--all")) == 53
    assert "2 older runs are hidden" in yeto("status").stderr
    assert yeto("status", "--all", "--limit=2").returncode == 64


def test_c5_seats_are_read_past_any_text_and_damage_is_unknown(yeto: Yeto) -> None:
    flags = {"sample-prompt": {"text": '"}, "islands": [\\'}, "external-learners": {"text": "1"}}
    folder = write_run(yeto, 1, flags=flags, islands=[{"slot": "local:1xcpu[name=a]"}])
    seats = yeto.status(folder.name)["islands"]
    assert [(one["name"], one["state"]) for one in seats] == [("a", "PLANNED"), (None, "OPEN")]
    for name in ("run.json", "state.json"):
        os.truncate(folder / name, 70)
    (run,) = objects(yeto, "status")
    assert (run["state"], run["age_s"], len(run["warnings"])) == ("unknown", None, 2)


def test_a_list_asks_the_store_only_with_refresh(yeto: Yeto) -> None:
    store = yeto.folder / "store"
    folder = write_run(yeto, 1, "RUNNING", flags={"control-store": {"text": str(store)}})
    (folder / "far").mkdir()
    (folder / "far/heard").write_text("1")
    (store / folder.name).mkdir(parents=True)
    ended = (folder / "state.json").read_text().replace("RUNNING", "STOPPED")
    (store / folder.name / "e00000001.state.json").write_text(ended)
    (old,) = objects(yeto, "status")
    assert old["state"] == "RUNNING" and "has not responded for" in old["warnings"][0]
    (new,) = objects(yeto, "status", "--refresh")
    assert (new["state"], new["warnings"]) == ("STOPPED", [])


def test_c5_a_watch_in_lines_goes_on_to_the_end(yeto: Yeto) -> None:
    run = Run(yeto).reach("RUNNING", "TRAINING")
    with yeto.start("status", "demo", "--watch=0.1", "-o", "jsonl") as watch:
        assert watch.stdout
        first = watch.stdout.readline()
        run.put("end", "0")
        states = [json.loads(line)["state"] for line in (first, *watch.stdout)]
    assert (states[0], states[-1], watch.returncode) == ("RUNNING", "SUCCEEDED", 0)


def test_a_tape_counts_no_round_that_is_void_or_abandoned(yeto: Yeto) -> None:
    def merge(version: int, *seats: int) -> dict[str, Any]:
        return {
            "event": "round", "fragment": 0, "version": version, "committed": True,
            "expected": [0, 1], "responded": seats,
            "weights": [{"seat": seat, "weight": 1 / len(seats)} for seat in seats],
        }  # fmt: skip

    events = [
        {"event": "join", "seat": 0}, merge(1, 0, 1), merge(2, 1), merge(3, 1),
        {"event": "run", "versions": [1]}, {"event": "lost", "seat": 1},
        merge(2, 0) | {"carried": [{"seat": 1}]}, merge(2, 1) | {"committed": False},
    ]  # fmt: skip
    (yeto.folder / "tape").write_text("\n".join(map(json.dumps, events)) + '\n{"eve')
    (found,) = objects(yeto, "status", "--tape=tape")
    assert [list(row.values()) for row in found["rows"]] == [
        [0, 2, 2, 0, 1, 0, 0.75], [1, 2, 1, 1, 0, 1, 0.25],
    ]  # fmt: skip
    assert found["warnings"][0].startswith("1 of 9 lines")
    assert [yeto("status", "--tape", file).returncode for file in ("none", "rows.jsonl")] == [
        66,
        65,
    ]


def test_c5_logs_since_a_time_and_as_json(yeto: Yeto) -> None:
    folder = write_run(yeto, 1)
    day = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(time.time() - 86400))
    text = f'2020-01-01T10:00:00.000Z old\n  of old\n{day} "new"\n  of new'
    (folder / "logs/learner/0-a2-n1.log").write_text(text)
    (folder / "logs/syncer.log").write_bytes(b"\xff\n")
    os.utime(folder / "logs/syncer.log", (0, 0))
    (folder / "logs/controller.log").write_text("not chosen\n")
    line = ("logs", folder.name, "--stream=syncer,learner")
    for since, count in {
        "1970-01-01": 5,
        "2020-01-01T10:00Z": 4,
        "2020-01-01T10:01": 2,
        "1h": 0,
    }.items():
        assert len(json.loads(yeto(*line, "--since", since, "--json").stdout)) == count, since
    place = {"schema": "yeto.logs/1", "stream": "learner", "island": 0, "attempt": 2, "node": 1}
    assert objects(yeto, *line, "--since=2d") == [
        place | {"time": day, "text": '"new"'},
        place | {"time": None, "text": "  of new"},
    ]
    for words in (["--since=yesterday"], ["--since=2020-01"], ["-f", "--json"]):
        assert yeto(*line, *words).returncode == 64


def test_sweep_spares_what_is_young_or_somebody_elses(yeto: Yeto) -> None:
    double = f"#!/bin/sh\nexec {sys.executable} {SHARED / 'clouds/cloud_double.py'}\n"
    write_program(yeto.python, double)
    yeto.env |= {"CLOUD": str(yeto.folder), "HOME": str(yeto.folder), "YETO_OWNER": "me"}
    (yeto.folder / ".aws/credentials").mkdir(parents=True)
    machine = yeto.folder / "other-abcdef-l0-a0"
    machine.mkdir()
    listed = {"tags": {"yeto-owner": "you"}, "created_at": time.time() - 3600}
    machine.with_suffix(".listed").write_text(json.dumps(listed))
    line = ("sweep", "--clouds=aws", "--run=other-abcdef", "--terminate", "-y")
    for more in ([], ["--any-owner", "--older-than=1d"], ["--any-owner"]):
        (row,) = objects(yeto, *line, *more)[0]["rows"]
        assert (row["owner"], row["run"]) == ("you", "other-abcdef")
        assert machine.exists() == (more != ["--any-owner"])


def test_fb19_doctor_names_a_taken_port_and_a_slot_without_hosts(yeto: Yeto) -> None:
    write_program(yeto.python, "#!/bin/sh\n")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        rows = doctor(yeto, "--gpu=ssh:8xh100", f"--syncer-public-addr=127.0.0.1:{port}")
    assert (rows["ports"]["verdict"], rows["ports"]["next"]) == ("FAILED", f"lsof -i :{port}")
    assert rows["ssh:1x8xh100"]["next"].endswith("hosts.yaml")


def test_fb19_doctor_installs_only_with_fix_and_only_for_an_installed_yeto(yeto: Yeto) -> None:
    """The real pip, with one wheel in the place of a registry."""
    venv.create(yeto.folder / "own", symlinks=True)
    (site,) = yeto.folder.glob("own/lib/*/site-packages")
    (site / "pip").symlink_to(str(metadata.distribution("pip").locate_file("pip")))
    for name in "yeto torch transformers peft safetensors tokenizers jinja2 obstore".split():
        (site / f"{name}.py").touch()
    head = "Metadata-Version: 2.1\nVersion: 1\nName: "
    with zipfile.ZipFile(yeto.folder / "matplotlib-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("matplotlib.py", "")
        about = {"METADATA": head + "matplotlib", "WHEEL": "Wheel-Version: 1.0", "RECORD": ""}
        for name, text in about.items():
            wheel.writestr(f"matplotlib-1.dist-info/{name}", text)
    yeto.env = {name: yeto.env[name] for name in ("PATH", "YETO_HOME")} | {
        "YETO_PYTHON": str(yeto.folder / "own/bin/python"),
        "PIP_CONFIG_FILE": os.devnull,
        "PIP_NO_INDEX": "1",
        "PIP_FIND_LINKS": str(yeto.folder),
    }
    assert "yeto is not installed" in yeto("doctor", "--clouds=local", "--fix").stderr
    (site / "yeto-1.dist-info").mkdir()
    extra = "yeto\nProvides-Extra: plot\nRequires-Dist: matplotlib; extra == 'plot'\n"
    (site / "yeto-1.dist-info/METADATA").write_text(head + extra)
    for words, verdict in (([], "missing"), (["--fix"], "fixed"), ([], "ok")):
        assert doctor(yeto, "--clouds=local", *words)["plots"]["verdict"] == verdict


SKY = """
import json, sys
from yeto.bridge.rpc import serve
def said(check, verdict, what):
    return {"findings": [dict(check=check, verdict=verdict, found=json.dumps(what), next="type")]}
if sys.argv[-1] == "sky":
    serve(lambda: {
        "check": lambda cloud: {},
        "diagnose": lambda cloud, wanted: said(cloud + " quota", "bad", wanted),
        "ports": lambda fix: said("server", "ok", fix),
    })
"""


def test_fb19_doctor_asks_each_cloud_about_its_slots(yeto: Yeto) -> None:
    """The real answers are in tests/clouds/test_bridge_sky.py."""
    write_program(yeto.python, f"#!{sys.executable}{SKY}")
    rows = doctor(yeto, "--gpu=gcp:1xl4[spot]|aws:2x8xh100@us-east-2", "--on-demand", "--fix")
    assert (rows["aws quota"]["verdict"], rows["server"]["found"]) == ("FAILED", "true")
    assert json.loads(rows["aws quota"]["found"]) == [
        dict(region="us-east-2", instance_type="", accelerator="H100", count=8, nodes=2, spot=False)
    ]
    assert json.loads(rows["gcp quota"]["found"])[0]["spot"]
