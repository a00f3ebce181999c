# SPDX-License-Identifier: Apache-2.0
"""A home with a small catalogue of SkyPilot, and an AWS on loopback; nothing else is reachable."""

from __future__ import annotations

import io
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug import Request, Response

from shared.paths import PYTHON_SOURCES

LAUNCHER = Path(sys.prefix, "launcher", "bin", "python")
PYTHON = str(LAUNCHER) if LAUNCHER.exists() else sys.executable
SECRET = "seeded-secret-5d1c"
# Region, zone, instance type and card; each costs 2 $/h, or 1 as spot.
ROWS = {
    "aws": ("us-east-1", "use1-az6", "g5.xlarge", "A10G"),
    "gcp": ("us-central1", "us-central1-a", "a2-highgpu-1g", "A100"),
    "azure": ("eastus", "", "Standard_NC4as_T4_v3", "T4"),
    "lambda": ("us-east-1", "", "gpu_1x_a10", "A10"),
    "nebius": ("eu-north1", "", "gpu-h100-sxm_1gpu-16vcpu-200gb", "H100"),
    "runpod": ("US", "US-CA-1", "1x_L4_SECURE", "L4"),
    "verda": ("FIN-03", "", "1H100.80S.30V", "H100"),
}
IMAGES = {
    "aws": ("ami-12c6146b", ["gpu-ubuntu-cuda13", "cpu-ubuntu"]),
    "gcp": ("projects/p/global/images/i", ["gpu-ubuntu-2204-cuda13"]),
    "azure": ("/CommunityGalleries/g/Images/i", ["gpu-ubuntu-v2"]),
}

# SkyPilot's server starts about ten worker processes, and each would import SkyPilot for seconds.
# A fork server imports it once. Workers still load the plugins themselves.
SITECUSTOMIZE = """
import gc, multiprocessing
gc.set_threshold(500_000)  # Collecting during imports would slow down every start.
set_start_method = multiprocessing.set_start_method
multiprocessing.set_start_method = lambda method, force=False: set_start_method("forkserver", True)
multiprocessing.set_forkserver_preload(["sky.server.requests.executor"])
"""


def catalogue() -> dict[str, list[str]]:
    """Files that have no checksum beside them are never fetched again."""
    files = {
        "common/accelerators.csv": ["AcceleratorName,Clouds", "A10G,['AWS']"],
        "common/metadata.csv": ["GPU,MemoryGB,Manufacturer", "A10G,24,NVIDIA"],
        "aws/instance_quota_mapping.csv": [
            "InstanceType,OnDemandInstanceCode,SpotInstanceCode",
            "g5.xlarge,L-DEMAND,L-SPOT",
        ],
    }
    head = "InstanceType,AcceleratorName,AcceleratorCount,GpuInfo,vCPUs,MemoryGiB,Price,SpotPrice"
    for cloud, (region, zone, kind, card) in ROWS.items():
        rows = [f"{kind},{card},1,{card},4,16,2,1"]
        if cloud == "gcp":
            rows = [f"{kind},,,,12,85,0.5,0.25", f",{card},1,{card},,,1.5,0.75"]
        if cloud == "aws":
            rows.append("m6i.large,,,,2,8,0.1,")
        files[f"{cloud}/vms.csv"] = [
            f"{head},Generation,Arch,Region" + (zone and ",AvailabilityZone"),
            *(f"{row},V2,x86_64,{region}" + (zone and f",{zone}") for row in rows),
        ]
    for place in ("RO,EU-RO-1", "US,US-CA-1", "US,US-KS-2"):
        files["runpod/vms.csv"].append(f"cpu3m-4-32,,,,4,32,0.2,,V2,x86_64,{place}")
    for cloud, (image, tags) in IMAGES.items():
        rows = [f"skypilot:custom-{tag}-ray256,{ROWS[cloud][0]},{image}" for tag in tags]
        files[f"{cloud}/images.csv"] = ["Tag,Region,ImageId", *rows]
    return files


RESERVED_PORTS = ExitStack()


def free_port() -> int:
    """Reserves a port and the one that SkyPilot derives from it (get_queue_manager_port).

    Both stay bound, or the kernel could give them to any outgoing connection in the meantime.
    SO_REUSEADDR still lets a server listen on them.
    """
    for _ in range(100):
        with socket.socket() as first, socket.socket() as second, suppress(OSError):
            first.bind(("127.0.0.1", 0))
            port = int(first.getsockname()[1])
            second.bind(("127.0.0.1", 50000 + (11 + port - 46580) % 10000))
            for bound in (first, second):
                bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                RESERVED_PORTS.enter_context(bound.dup())
            return port
    raise AssertionError("no pair of ports is free")


def make_home(home: Path, aws_url: str) -> dict[str, str]:
    """Fills the folder and gives the environment of a process that lives there."""
    files = {f".yeto/sky/.sky/catalogs/v8/{name}": rows for name, rows in catalogue().items()}
    files[".aws/credentials"] = [
        "[default]", "aws_access_key_id=key", f"aws_secret_access_key={SECRET}",
    ]  # fmt: skip
    files[".lambda_cloud/lambda_keys"] = [f"api_key = {SECRET}"]
    files[".runpod/config.toml"] = ["[default]", f'api_key = "{SECRET}"']
    nebius = {"region_configs": {"eu-north1": {"project_id": "project-1"}}}
    # The addresses that moto makes up belong to somebody. By its path: SkyPilot pastes the command
    # into YAML, and on a bare `false` a launch would end at once instead of waiting for ssh.
    aws = {"ssh_proxy_command": "/bin/false"}
    config = {"allowed_clouds": list(ROWS), "nebius": nebius, "aws": aws}
    files[".sky/config.yaml"] = [json.dumps(config)]
    files["site/sitecustomize.py"] = [SITECUSTOMIZE]
    for name, lines in files.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text("\n".join(lines) + "\n")
    return {
        "HOME": str(home),
        "PATH": os.environ["PATH"],
        "PYTHONPATH": f"{PYTHON_SOURCES}{os.pathsep}{home}/site",
        "YETO_SKY_PORT": str(free_port()),
        "AWS_ENDPOINT_URL": aws_url,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "VERDA_BASE_URL": f"{aws_url}/verda",
        "VERDA_CLIENT_ID": "client",
        "VERDA_CLIENT_SECRET": SECRET,
        "PIP_CONFIG_FILE": os.devnull,
        "PIP_NO_INDEX": "1",
        "https_proxy": "http://127.0.0.1:1",
    }


def with_sdk(environment: dict[str, str], code: str) -> Any:
    """Runs code where SkyPilot is installed; gives what it has put into `result`."""
    text = f"import json, yeto.bridge.sky, sky\nresult = None\n{code}\nprint(json.dumps(result))"
    text = f"import gc\ngc.disable()\n{text}\ngc.freeze()"  # a short process need not collect
    output = subprocess.check_output([PYTHON, "-c", text], env=environment, timeout=900)
    return json.loads(output.splitlines()[-1])


FORKING_SDK = """
import gc, json, os, sys
gc.disable()
answers = os.fdopen(os.dup(1), "w")
os.dup2(2, 1)
import yeto.bridge.sky, sky
gc.freeze()
for line in sys.stdin:
    if (pid := os.fork()) == 0:
        code, variables = json.loads(line)
        os.environ.update(variables)
        names = {"json": json, "sky": sky, "yeto": yeto}
        exec(code, names)
        print(json.dumps([names["result"]]), file=answers, flush=True)
        os._exit(0)
    if os.waitpid(pid, 0)[1]:
        print("[]", file=answers, flush=True)
"""


@contextmanager
def shared_sdk(environment: dict[str, str]) -> Iterator[Callable[..., Any]]:
    """Yields `call(code, **variables)`. It works like `with_sdk`, but in a fork of one import."""
    with subprocess.Popen(
        [PYTHON, "-c", FORKING_SDK],
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as server:

        def call(code: str, **variables: str) -> Any:
            assert server.stdout
            print(json.dumps([code, variables]), file=server.stdin, flush=True)
            answer = json.loads(server.stdout.readline())
            assert answer, "the code failed; its traceback is in the captured stderr"
            return answer[0]

        yield call


UNKNOWN_PROFILE = (
    "Value (yeto-island-v1) for parameter iamInstanceProfile.name is invalid. "
    "Invalid IAM Instance Profile name"
)


def _refusal(request: Request, code: str, message: str) -> Response:
    error = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
    if "/iam/" in request.headers.get("Authorization", ""):
        return Response(f"<ErrorResponse>{error}</ErrorResponse>", 400)
    return Response(f"<Response><Errors>{error}</Errors></Response>", 400)


def _simulated_policy(denial: str | None) -> Response:
    decision = "allowed" if denial is None else "implicitDeny"
    member = f"<member><EvalDecision>{decision}</EvalDecision>{denial or ''}</member>"
    tag = "SimulatePrincipalPolicyResult"
    return Response(f"<R><{tag}><EvaluationResults>{member}</EvaluationResults></{tag}></R>")


class Clouds:
    """moto, and before it what moto lacks: quotas of EC2, scores, refusals, and a list of Verda."""

    def __init__(self) -> None:
        self.moto = DomainDispatcherApplication(create_backend_app)
        self._lock = threading.Lock()  # moto is not thread-safe.
        self.refusals: dict[str, str] = {}  # by action
        self.refusals_once: dict[str, str] = {}
        self.unknown_profiles = 0  # So many more orders fail as those with a new role do.
        self.denied_rights: dict[str, str] = {}  # By action, more XML of the simulator's verdict.
        self.actions: list[str] = []  # All that were asked of AWS.
        self.signature = ""  # Of the last request.
        self.quota = 64
        self.verda: list[dict[str, str]] = []
        self.verda_volumes: dict[str, dict[str, Any]] = {}  # by id
        self.verda_keys: list[dict[str, str]] = []
        self.verda_orders: list[dict[str, Any]] = []  # All are refused.
        self.verda_images: list[str] = []
        self.verda_market: dict[str, Any] = {}  # by what follows /instance-; all else fails

    def _answer(self, request: Request, body: bytes) -> Any:
        action = request.form.get("Action", "")
        self.actions.append(action)
        self.signature = request.headers.get("Authorization", "")
        if request.path == "/verda/oauth2/token":
            token = dict.fromkeys(["access_token", "refresh_token", "scope", "token_type"], "t")
            return Response(json.dumps(token | {"expires_in": 3600}))
        if request.path == "/verda/ssh-keys":
            if request.method == "POST":
                self.verda_keys.append(json.loads(body) | {"id": "key"})
            return Response(json.dumps(self.verda_keys))
        if request.path.startswith("/verda/volumes"):
            if request.method == "DELETE" and json.loads(body)["is_permanent"]:
                del self.verda_volumes[request.path.rpartition("/")[2]]
            return Response(json.dumps(list(self.verda_volumes.values())))
        if request.path == "/verda/instances":
            if request.method == "POST":
                self.verda_orders.append(json.loads(body))
                refusal = {"code": "service_unavailable", "message": "No capacity available"}
                return Response(json.dumps(refusal), 503)
            if request.method == "PUT":
                for volume in self.verda_volumes.values():
                    if volume["instance_id"] in json.loads(body)["id"]:
                        volume.update(status="detached", instance_id=None)
                self.verda = [one for one in self.verda if one["id"] not in json.loads(body)["id"]]
            return Response(json.dumps(self.verda))
        if request.path == "/verda/images":
            return Response(json.dumps([{"image_type": name} for name in self.verda_images]))
        if request.path.startswith("/verda/instance-"):
            told = self.verda_market.get(request.full_path.removeprefix("/verda/instance-"))
            return Response(json.dumps(told or {"message": "down"}), 200 if told else 503)
        if action == "RunInstances" and self.unknown_profiles > 0:
            self.unknown_profiles -= 1
            return _refusal(request, "InvalidParameterValue", UNKNOWN_PROFILE)
        if code := self.refusals_once.pop(action, None) or self.refusals.get(action):
            return _refusal(request, code, "no")
        if action == "SimulatePrincipalPolicy":
            return _simulated_policy(self.denied_rights.get(request.form["ActionNames.member.1"]))
        if request.headers.get("X-Amz-Target", "").endswith(".GetServiceQuota"):
            return Response(json.dumps({"Quota": {"Value": self.quota}}))
        if action == "GetSpotPlacementScores":
            score, more = (
                (7, "") if "NextToken" in request.form else (3, "<nextToken>2</nextToken>")
            )
            scores = f"<spotPlacementScoreSet><item><score>{score}</score></item>"
            return Response(f"<R>{scores}</spotPlacementScoreSet>{more}</R>")
        return self.moto

    def __call__(self, environ: Any, respond: Any) -> Any:
        request = Request(environ)
        body = request.get_data()
        environ["wsgi.input"] = io.BytesIO(body)
        with self._lock:
            return self._answer(request, body)(environ, respond)
