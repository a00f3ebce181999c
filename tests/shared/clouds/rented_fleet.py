# SPDX-License-Identifier: Apache-2.0
"""A cloud whose machines are local folders, for launches of rented fleets."""

import contextlib
import os
import signal
import sys
from pathlib import Path

import pytest

from shared.paths import SHARED
from shared.runs.backend import NUMPY
from shared.runs.cli_fakes import write_program
from shared.runs.lab import Lab, processes_with

DOUBLE = str(SHARED / "clouds/cloud_double.py")
PYTHON = f"""#!/bin/bash
[ "$3" = sky ] && exec {sys.executable} {DOUBLE}
[ "$3" = modal ] && [ -e "$CLOUD/logins" ] && exec {sys.executable} {DOUBLE}
[ "$2" = yeto.preflight ] && [ ! -e "$CLOUD/no-cards" ] && exit 0
exec {sys.executable} "${{@/--device=cuda/--device=cpu}}"
"""
# The cloud has buckets only in tests that start the service "s3".
YETO = """#!/bin/sh
case "$*" in
  *--dry-run*) ;;
  launch*aws:* | launch*kept:*) [ -n "$AWS_ENDPOINT_URL" ] || set -- "$@" --no-temporary-bucket;;
esac
exec {program} "$@"
"""
RELAY_PORT = 29401
JOB = ("--model", "model", "--data", "rows.jsonl", "--seq-len", "128", "--offline")
LAUNCH = ("launch", *JOB, *NUMPY)


@pytest.fixture
def cloud(lab: Lab) -> Path:
    return set_up_cloud(lab)


def set_up_cloud(lab: Lab) -> Path:
    for name in ("cloud", "bin", ".aws"):
        (lab.folder / name).mkdir()
    keys = "[default]\naws_access_key_id = tester\naws_secret_access_key = secret\n"
    (lab.folder / ".aws/credentials").write_text(keys)
    write_program(lab.folder / "bin/nvidia-smi", "#!/bin/sh\necho 'NVIDIA L4, 23034, 580.65'\n")
    lab.program = str(write_program(lab.folder / "yeto-rents", YETO.format(program=lab.program)))
    lab.env |= {
        "CLOUD": str(lab.folder / "cloud"),
        "HOME": str(lab.folder),
        "PATH": f"{lab.folder}/bin:{Path(lab.native).parent}:{lab.env['PATH']}",
        "YETO_PYTHON": str(write_program(lab.folder / "python", PYTHON)),
        "AWS_EC2_METADATA_SERVICE_ENDPOINT": "http://127.0.0.1:8169",
    }
    return lab.folder / "cloud"


def limit_uploads(lab: Lab, bytes_per_s: float) -> None:
    """Of what islands send to the controller, which excludes their state for the syncer."""
    lab.shell(
        "hub",
        "ip link set lo mtu 1500; tc qdisc add dev lo root handle 1: htb;"
        f"tc class add dev lo parent 1: classid 1:1 htb rate {bytes_per_s:.0f}bps;"
        f"tc filter add dev lo parent 1: u32 match ip dport {RELAY_PORT} 0xffff flowid 1:1",
    )


def plan_quick_starts(lab: Lab) -> None:
    """The stand-in's machines start in seconds, so a --max-cost need not pay for more."""
    lab.home.mkdir(exist_ok=True)
    (lab.home / "efficiency.json").write_text('{"provision_s": 5, "setup_s": 5}')


def machines(cloud: Path) -> list[Path]:
    return sorted(one for one in cloud.iterdir() if one.is_dir())


def switch_off(lab: Lab) -> None:
    """Kills the processes of the launching machine."""
    for pid in set(processes_with(f"YETO_HOME={lab.home}\0")) - set(processes_with("YETO_NODE=")):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
