# SPDX-License-Identifier: Apache-2.0
"""Goal: the Job and its image name flags, files and extras that exist. No cluster is used."""

import re
import subprocess
import tomllib

import pytest
import yaml
from shared.paths import ROOT
from shared.runs.command_lines import parse_errors

RECIPE = (ROOT / "docker/join.Dockerfile").read_text()
POD = yaml.safe_load((ROOT / "docker/join-job.yaml").read_text())["spec"]["template"]["spec"]


def test_the_job_joins_with_real_flags_and_the_ticket_of_the_guide(tmp_path):
    (container,) = POD["containers"]
    words = [word.replace("$(POD_NAME)", "yeto-islands-x7k2p") for word in container["args"]]
    assert 'ENTRYPOINT ["yeto"]' in RECIPE and not parse_errors(["yeto", *words], tmp_path)
    guide = (ROOT / "docs/guide/kubernetes.md").read_text()
    secret, file = re.search(r"secret generic (\S+) --from-file=(\S+)", guide).groups()
    (volume,) = (one for one in POD["volumes"] if one.get("secret") == {"secretName": secret})
    mounts = {one["name"]: one["mountPath"] for one in container["volumeMounts"]}
    assert words[:2] == ["join", f"@{mounts[volume['name']]}/{file}"]


@pytest.mark.parametrize(
    ("script", "code"),
    [
        ("echo left", 0),
        ("echo left; exit $1", 7),
        ("trap 'sleep 0.1; echo left; exit 0' TERM; kill $PPID; while sleep 0.1; do :; done", 143),
    ],
)
def test_an_evicted_pod_leaves_the_run_and_is_no_completion(script, code, tmp_path):
    (tmp_path / "yeto").write_text(f"#!/bin/sh\nexec >out\n{script}\n")
    (tmp_path / "yeto").chmod(0o755)
    command, env = POD["containers"][0]["command"], {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    assert subprocess.call([*command, "7"], cwd=tmp_path, env=env, timeout=900) == code
    assert (tmp_path / "out").read_text() == "left\n"


def test_the_image_installs_extras_that_exist():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = re.search("ARG EXTRAS=(.*)", RECIPE)[1].split(",")
    assert set(extras) <= set(project["optional-dependencies"])
