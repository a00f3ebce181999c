# SPDX-License-Identifier: Apache-2.0
"""Debian's Slurm with two nodes, in a network namespace that has only loopback.

Its packages are unpacked into ~/.cache/yeto/slurm, since installing them would start services.
"""

import os
import re
import shutil
import socket
import subprocess
import tempfile
from pathlib import Path

import pytest

from shared.runs.cli_fakes import until
from shared.runs.lab import ROOT_USER, kill_all

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "yeto" / "slurm"
PACKAGES = ["slurmctld", "slurmd", "slurm-client", "slurm-wlm-basic-plugins", "munge"]
CONFIG = """
ClusterName=lab
SlurmctldHost={host}(127.0.0.1)
AuthInfo=socket={folder}/munge
PluginDir={plugins}
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmctldDebug=error
SlurmdDebug=error
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=1,batch_sched_delay=0
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
EnforcePartLimits=ALL
ReturnToService=2
MessageTimeout=5
NodeName=n1 NodeHostname={host} NodeAddr=127.0.0.1 Port=7001 CPUs=2
NodeName=n2 NodeHostname={host} NodeAddr=127.0.0.1 Port=7002 CPUs=2
PartitionName=main Nodes=ALL Default=YES MaxTime=60
PartitionName=urgent Nodes=ALL PriorityTier=2
PartitionName=closed Nodes=ALL State=DOWN
"""


def unpack():
    if CACHE.exists():
        return
    assert shutil.which("apt-get"), "Slurm's packages are downloaded with apt-get"
    CACHE.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE.parent) as folder:
        simulate = ["apt-get", "install", "--simulate", "--no-install-recommends", *PACKAGES]
        missing = re.findall(r"^Inst (\S+)", subprocess.check_output(simulate, text=True), re.M)
        subprocess.run(["apt-get", "download", *{*PACKAGES, *missing}], cwd=folder, check=True)
        root = Path(folder, "root")
        for package in Path(folder).glob("*.deb"):
            subprocess.run(["dpkg", "--extract", package, root], check=True)
        for program in root.glob("usr/sbin/*-wlm"):
            program.rename(program.with_name(program.name.removesuffix("-wlm")))
        if not CACHE.exists():
            root.rename(CACHE)


class Cluster:
    """Makes the lab's submitter a login node. Programs in `wrappers` come before Slurm's."""

    def __init__(self, lab, folder):
        self.lab, self.folder, self.wrappers = lab, folder, folder / "bin"
        self.wrappers.mkdir()
        (plugins,) = CACHE.glob("usr/lib/*/slurm-wlm")
        host = socket.gethostname().partition(".")[0]
        (folder / "slurm.conf").write_text(CONFIG.format(host=host, folder=folder, plugins=plugins))
        self.variables = {
            "SLURM_CONF": str(folder / "slurm.conf"),
            "LD_LIBRARY_PATH": f"{plugins}:{plugins.parent}",
            "PATH": f"{self.wrappers}:{CACHE}/usr/bin:{CACHE}/usr/sbin:/usr/bin:/bin",
        }
        lab.env |= self.variables
        # Slurm resolves no name on a machine whose only address is 127.0.0.1.
        lab.shell("hub", "ip link del lan; ip addr add 127.0.0.2/8 dev lo")
        self("mungekey", f"--keyfile={folder}/key")
        files = [f"--{name}-file={folder}/{name}" for name in ("key", "pid", "seed")]
        lab.spawn("hub", "munged", "-Ff", f"--socket={folder}/munge", *files)
        until((folder / "munge").exists, "munged")
        self.start_controller()
        for node in "n1", "n2":
            lab.spawn("hub", "slurmd", "-DN", node, "-d", f"{CACHE}/usr/sbin/slurmstepd")
        until(lambda: self("sinfo", "-hpmain", "-o%D %t") == "2 idle", "Slurm's nodes")

    def __call__(self, *command):
        line = [*self.lab.enter("hub"), *command]
        return subprocess.check_output(line, env=self.lab.env, cwd=self.folder, text=True).strip()

    def start_controller(self):
        self.controller = self.lab.spawn("hub", "slurmctld", "-D")

    def jobs(self, *options):
        return sorted(self("squeue", "-ho%i", *options).split())


@pytest.fixture
def slurm(lab):
    if not ROOT_USER:
        pytest.skip("Slurm needs root")
    unpack()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:  # Short, for sockets.
        yield Cluster(lab, Path(folder))
        kill_all(f"SLURM_CONF={folder}/")
