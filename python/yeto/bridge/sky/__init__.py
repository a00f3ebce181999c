# SPDX-License-Identifier: Apache-2.0
"""Machines of seven clouds by SkyPilot, with a state and a local API server of Yeto's own.

SkyPilot reads its settings when it is imported, so they are made here, before any module of this
package. The server is started by the first call that needs it, is shared, and outlives the bridge.
"""

import importlib.util
import os
import sys
import zlib
from pathlib import Path

from yeto import home
from yeto.bridge.sky_environment import gcloud_folder
from yeto.errors import YetoError

if importlib.util.find_spec("sky") is None:
    raise YetoError(
        "E_SETUP",
        "this Python does not have SkyPilot",
        sys.executable,
        "use the one that this command prints: python -m yeto.bridge.sky_environment",
    )

STATE = Path(home()).resolve() / "sky"
STATE.mkdir(mode=0o700, parents=True, exist_ok=True)
# One server per state; below the ports of a run and those that the kernel hands out.
PORTS = range(20000, 29000)
PORT_FILE = STATE / "port"  # of `yeto doctor --fix`
_port = (
    os.environ.get("YETO_SKY_PORT")
    or (PORT_FILE.exists() and PORT_FILE.read_text().strip())
    or str(PORTS[zlib.crc32(bytes(STATE)) % len(PORTS)])
)
os.environ.update(
    YETO_HOME=str(STATE.parent),
    SKY_RUNTIME_DIR=str(STATE),
    SKYPILOT_API_SERVER_LOCAL_PORT=_port,
    SKYPILOT_API_SERVER_ENDPOINT=f"http://127.0.0.1:{_port}",
    SKYPILOT_SERVER_PLUGINS_CONFIG=str(Path(__file__).with_name("plugins.yaml")),
    SKYPILOT_DISABLE_USAGE_COLLECTION="1",
    # SkyPilot runs programs of its environment: aws, az, pip.
    PATH=os.pathsep.join(
        [str(Path(sys.executable).parent), *os.get_exec_path(), str(gcloud_folder())]
    ),
)
