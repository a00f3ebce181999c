# SPDX-License-Identifier: Apache-2.0
"""Goal: the Job and its image name flags, files and extras that exist. Neither is run."""

import re
import tomllib

import yaml
from test_docs import ROOT, parse_errors

RECIPE = (ROOT / "docker/join.Dockerfile").read_text()


def test_the_job_joins_with_real_flags_and_the_ticket_of_the_guide(tmp_path):
    pod = yaml.safe_load((ROOT / "docker/join-job.yaml").read_text())["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    words = [word.replace("$(POD_NAME)", "yeto-islands-x7k2p") for word in container["args"]]
    assert 'ENTRYPOINT ["yeto"]' in RECIPE and not parse_errors(["yeto", *words], tmp_path)
    guide = (ROOT / "docs/guide/kubernetes.md").read_text()
    secret, file = re.search(r"secret generic (\S+) --from-file=(\S+)", guide).groups()
    (volume,) = (one for one in pod["volumes"] if one.get("secret") == {"secretName": secret})
    mounts = {one["name"]: one["mountPath"] for one in container["volumeMounts"]}
    assert words[:2] == ["join", f"@{mounts[volume['name']]}/{file}"]


def test_the_image_installs_extras_that_exist():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = re.search("ARG EXTRAS=(.*)", RECIPE)[1].split(",")
    assert set(extras) <= set(project["optional-dependencies"])
