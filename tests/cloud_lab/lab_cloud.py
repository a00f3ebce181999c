# SPDX-License-Identifier: Apache-2.0
"""The lab's AWS, Hub and laptop. `start()` runs them in namespaces whose only network is loopback.

moto answers for EC2, IAM, STS and S3. This layer in front of it boots a `Machine` for each instance
and powers it off at the instance's end. It is also the instances' metadata service, and gives S3
the rules about regions and owners that moto lacks.
"""

import base64
import csv
import io
import json
import logging
import os
import re
import shutil
import subprocess
import sys
import threading
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.managers import BaseManager
from pathlib import Path

from lab_cache import IMAGE, ROOT, WHEELS
from lab_machine import BLAS_SETTINGS, Machine, forget_timer, new_key, write_files

UNSHARE = ["unshare", "-rnmpf", "--mount-proc", "--kill-child"]
AWS = "http://127.0.0.1:4566"
REGIONS = ("us-east-1", "us-east-2", "us-west-2")
BUCKET, BUCKET_REGION = "my-bucket", "eu-central-1"
USER_KEY, USER_SECRET, HF_TOKEN = "AKIALABUSER", "lab-secret-5d1c", "hf_labtoken7c2e"
ROLE = {"Code": "Success", "AccessKeyId": "ASIALABROLE", "SecretAccessKey": "role", "Token": "role"}
GPUS = {
    "a100": "NVIDIA A100-SXM4-40GB, 40960",
    "h100": "NVIDIA H100 80GB HBM3, 81559",
    "l4": "NVIDIA L4, 23034",
}


def offers():
    with open(ROOT / "src/yeto/fleet/catalogue/prices.csv") as file:
        rows = [row for row in csv.DictReader(file) if row["cloud"] == "aws"]
    return [row for row in rows if row["region"] in REGIONS and row["gpu"] in GPUS]


def catalogue():
    """SkyPilot's, from Yeto's price table. Files without a checksum are never fetched again."""
    vms = [
        "InstanceType,AcceleratorName,AcceleratorCount,GpuInfo,vCPUs,MemoryGiB,Price,SpotPrice,"
        "Region,AvailabilityZone,Arch"
    ]
    line = "{instance_type},{0},{gpu_count},{0},{vcpus},{memory_gib},{on_demand_usd_h},{spot_usd_h}"
    vms += [
        (line + ",{region},{zone},x86_64").format(row["gpu"].upper(), **row) for row in offers()
    ]
    images = ["Tag,Region,ImageId"]
    for region, zone in zip(REGIONS, ("use1-az1", "use2-az1", "usw2-az1"), strict=True):
        for kind, vcpus in (("m6i.large", 2), ("m6i.xlarge", 4), ("m6i.2xlarge", 8)):  # For heads.
            vms.append(f"{kind},,,,{vcpus},{4 * vcpus},{0.048 * vcpus:g},,{region},{zone},x86_64")
        for tag in ("cpu-ubuntu", "gpu-ubuntu-cuda13"):
            images.append(f"skypilot:custom-{tag}-ray256,{region},ami-12c6146b")
    tables = {
        "aws/vms.csv": vms,
        "aws/images.csv": images,
        "aws/instance_quota_mapping.csv": ["InstanceType,OnDemandInstanceCode,SpotInstanceCode"],
        "common/accelerators.csv": ["AcceleratorName,Clouds"]
        + [f"{gpu.upper()},['AWS']" for gpu in GPUS],
        "common/metadata.csv": ["GPU,MemoryGB,Manufacturer", "L4,24,NVIDIA"],
    }
    return {
        f"{state}/.sky/catalogs/v8/{name}": "\n".join([*rows, ""])
        for name, rows in tables.items()
        for state in (".", ".yeto/sky")
    }


@dataclass
class Instance:
    name: str  # Yeto's, such as run-abc123-l0-a1
    address: str
    region: str
    kind: str
    spot: bool
    running: bool = True
    noticed: bool = False
    ended_by: str = ""  # whose credentials were used: "user", or the machines' "role"

    @property
    def role(self):
        return "head" if "-head-" in self.name else "node"


class Cloud:
    """Tests call its public methods through a proxy."""

    def __init__(self, folder):
        import boto3
        from moto.server import DomainDispatcherApplication, create_backend_app
        from shared.hub_server import Hub
        from werkzeug.serving import make_server

        self._folder, self._lock = folder, threading.RLock()
        self._machines, self._instances = {}, {}
        self._bare, self._broken = True, []
        self._hub = Hub()
        self._hub.required_token = HF_TOKEN
        self._moto = DomainDispatcherApplication(create_backend_app)
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        server = make_server("0.0.0.0", 4566, self._serve, threaded=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        session = boto3.Session(USER_KEY, USER_SECRET, region_name=BUCKET_REGION)
        self._s3 = session.client("s3", endpoint_url=AWS)
        where = {"LocationConstraint": BUCKET_REGION}
        self._s3.create_bucket(Bucket=BUCKET, CreateBucketConfiguration=where)
        for region in REGIONS:  # moto's default VPC lacks the route that makes its subnets public.
            ec2 = session.client("ec2", region, endpoint_url=AWS)
            table = ec2.describe_route_tables()["RouteTables"][0]["RouteTableId"]
            gateway = ec2.create_internet_gateway()["InternetGateway"]["InternetGatewayId"]
            ec2.create_route(
                RouteTableId=table, DestinationCidrBlock="0.0.0.0/0", GatewayId=gateway
            )
        new_key(folder / "key")
        write_files(folder / "catalogue", catalogue())
        for name in ("head/.yeto", "node/.yeto"):
            (folder / name).mkdir(parents=True)

    # --- for tests

    def start_laptop(self, source):
        """Its address. It has what `aws configure` writes, and `source` as /run/source."""
        variables = {"AWS_EC2_METADATA_DISABLED": "true", "HF_TOKEN": HF_TOKEN}
        if shutil.which("ccache", path="/usr/bin"):
            variables["CMAKE_CXX_COMPILER_LAUNCHER"] = "ccache"
            variables["CCACHE_DIR"] = "/run/compiled/ccache"
        mounts = [(source, "/run/source")]
        address = self._boot([self._folder / "catalogue"], variables, {}, mounts=mounts)
        keys = f"aws_access_key_id = {USER_KEY}\naws_secret_access_key = {USER_SECRET}\n"
        files = {"credentials": f"[default]\n{keys}", "config": "[default]\nregion = us-east-1\n"}
        write_files(self._machines[address].folder / "home/.aws", files)
        return address

    def run(self, address, script, typed=None):
        return self._machines[address].run(script, typed)

    def power(self, address, on):
        machine = self._machines[address]
        machine.power_on() if on else machine.power_off()

    def publish(self, name, files):
        self._hub.add(name, files)

    def configure(self, bare, broken):
        """Unless `bare`, a machine has the environments that an earlier one of its role installed.
        pip is misconfigured on machines whose name ends with one of `broken`."""
        self._bare, self._broken = bare, broken

    def instances(self):
        with self._lock:
            return list(self._instances.values())

    def give_notice(self, address):
        self._find(address)[1].noticed = True

    def terminate(self, address):
        from moto.ec2 import ec2_backends

        id, instance = self._find(address)
        ec2_backends["123456789012"][instance.region].terminate_instances([id])
        self._follow_moto()

    def buckets(self):
        """Their regions, by name."""
        from moto.core import DEFAULT_ACCOUNT_ID
        from moto.s3.models import s3_backends

        found = dict(s3_backends[DEFAULT_ACCOUNT_ID]["aws"].buckets)
        return {name: bucket.region_name for name, bucket in found.items()}

    def objects(self, prefix):
        found = self._s3.list_objects_v2(Bucket=BUCKET, Prefix=prefix).get("Contents", [])
        read = {one["Key"]: self._s3.get_object(Bucket=BUCKET, Key=one["Key"]) for one in found}
        return {key.removeprefix(prefix): one["Body"].read() for key, one in read.items()}

    # --- machines

    def _find(self, address):
        with self._lock:
            return next(pair for pair in self._instances.items() if pair[1].address == address)

    def _boot(self, images, variables, files, **more):
        number = len(self._machines) + 1
        metadata = f"http://127.0.1.{number}:4566"
        variables |= {
            "AWS_ENDPOINT_URL": AWS,
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": metadata,
            "AWS_METADATA_ENDPOINT": metadata,  # obstore's name for it
            "HF_ENDPOINT": self._hub.url,
            "HF_HUB_DISABLE_XET": "1",
        }
        machine = Machine(self._folder, number, images, variables, files, **more)
        self._machines[machine.address] = machine
        return machine.address

    def _start(self, made):
        name = {tag["key"]: tag["value"] for tag in made.get_tags()}["yeto-name"]
        new = Instance(name, "", made.region_name, made.instance_type, made.lifecycle == "spot")
        user_data = base64.b64decode(str(made.user_data)).decode()
        files = {"keys": re.search(r"ssh-\w+ .*", user_data)[0]}
        for row in offers():
            if row["instance_type"] == new.kind:
                lines = f"echo '{GPUS[row['gpu']]}, 580.65.06'\n" * int(row["gpu_count"])
                files["bin/nvidia-smi"] = f"#!/bin/sh\n{lines}"
        broken = name.endswith(tuple(self._broken))
        images = [IMAGE, self._folder / "catalogue"]
        images += [] if self._bare or broken else [self._folder / new.role]
        new.address = self._boot(images, {"PIP_TIMEOUT": "never"} if broken else {}, files)
        made.nics[0].public_ip = made.nics[0].private_ip_address = new.address
        return new

    def _restart(self, made, instance):
        machine = self._machines[instance.address]
        forget_timer(machine)
        machine.power_on()
        instance.running = True
        made.nics[0].public_ip = made.nics[0].private_ip_address = instance.address

    def _stop(self, instance, keeps_disk):
        instance.running = False
        machine = self._machines[instance.address]
        machine.power_off()
        if keeps_disk:
            return
        installed = machine.folder / "changes/.yeto/envs"
        kept = self._folder / instance.role / ".yeto/envs"
        if not kept.exists() and not instance.name.endswith(tuple(self._broken)):
            if installed.exists():
                installed.rename(kept)
        shutil.rmtree(installed, ignore_errors=True)  # more than a GB; the logs stay

    def _follow_moto(self, caller=""):
        from moto.ec2 import ec2_backends

        with self._lock:
            for backend in list(ec2_backends["123456789012"].values()):
                for made in backend.all_instances():
                    if made.id not in self._instances:
                        self._instances[made.id] = self._start(made)
                    elif made.state != "running" and self._instances[made.id].running:
                        self._instances[made.id].ended_by = caller
                        self._stop(self._instances[made.id], made.state == "stopped")
                    elif made.state == "running" and not self._instances[made.id].running:
                        self._restart(made, self._instances[made.id])

    # --- HTTP

    def _serve(self, environ, respond):
        from werkzeug import Request, Response

        request = Request(environ)
        environ["wsgi.input"] = io.BytesIO(request.get_data())
        action = request.form.get("Action", "")
        region = self.buckets().get(request.path.split("/")[1])
        if request.path.startswith("/latest/"):
            answer = self._metadata(request)
        elif region:
            answer = _bucket_refusal(request, region)
        elif action == "DescribeRegions":
            items = "".join(f"<item><regionName>{name}</regionName></item>" for name in REGIONS)
            answer = (f"<R><regionInfo>{items}</regionInfo></R>", 200)
        elif action == "PutRolePolicy":  # moto demands a version of the policy, and AWS does not.
            answer = ("<R/>", 200)
        elif action == "SimulatePrincipalPolicy":  # Few logins may use it.
            answer = ("<R><Error><Code>AccessDenied</Code></Error></R>", 403)
        elif action == "GetSpotPlacementScores":
            item = "<item><score>9</score></item>"
            answer = (f"<R><spotPlacementScoreSet>{item}</spotPlacementScoreSet></R>", 200)
        else:
            answer = None
        if answer:
            return Response(*answer)(environ, respond)
        # One at a time, so that nobody sees an address that moto has made up.
        with self._lock:
            response = Response.from_app(self._moto, environ, buffered=True)
            if action in ("RunInstances", "StopInstances", "StartInstances", "TerminateInstances"):
                by_role = ROLE["AccessKeyId"] in request.headers.get("Authorization", "")
                self._follow_moto("role" if by_role else "user")
        if region:
            response.headers["x-amz-bucket-region"] = region
        return response(environ, respond)

    def _metadata(self, request):
        """IMDSv2. Each instance asks at its own address."""
        path = request.path.removeprefix("/latest/")
        instance = next((i for i in self.instances() if request.host == f"{i.address}:4566"), None)
        if instance and request.method == "PUT" and path == "api/token":
            return "session", 200
        if not instance or request.headers.get("X-aws-ec2-metadata-token") != "session":
            return "", 401
        role = ROLE | {"Expiration": "2099-01-01T00:00:00Z"}
        known = {
            "meta-data/iam/security-credentials/": "yeto-role",
            "meta-data/iam/security-credentials/yeto-role": json.dumps(role),
        }
        if instance.noticed:
            known["meta-data/spot/instance-action"] = '{"action": "terminate"}'
        return (known[path], 200) if path in known else ("", 404)


def _bucket_refusal(request, region):
    """Only the user may use the bucket, not the machines' role, and only in the bucket's region."""
    signed = request.headers.get("Authorization", "") + request.args.get("X-Amz-Credential", "")
    scope = re.search(r"(\w+)/\d{8}/([\w-]+)/s3/", signed)
    if scope and scope[2] != region and "location" not in request.args:
        code, status = "PermanentRedirect", 301
    elif not scope or scope[1] != USER_KEY:
        code, status = "AccessDenied", 403
    else:
        return None
    return f"<Error><Code>{code}</Code></Error>", status, {"x-amz-bucket-region": region}


class _Manager(BaseManager):
    pass


def connect(folder):
    _Manager.register("cloud")
    manager = _Manager(str(folder / "socket"), b"lab")
    manager.connect()
    return manager.cloud()


@contextmanager
def start(folder, code="import lab_cloud; lab_cloud.serve()"):
    """A proxy of the `Cloud`. All processes of the lab end with the block, or with this one."""
    paths = os.pathsep.join(str(ROOT / name) for name in ("tests/cloud_lab", "tests"))
    environment = {
        "PATH": f"{os.environ['PATH']}:/usr/sbin",
        "HOME": str(Path.home()),
        "XDG_CACHE_HOME": str(WHEELS.parents[2]),
        "PYTHONPATH": paths,
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
        "MOTO_IAM_LOAD_MANAGED_POLICIES": "true",
        **BLAS_SETTINGS,
    }
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    command = [*UNSHARE, sys.executable, "-c", code]
    with subprocess.Popen(command, cwd=folder, env=environment, **pipes) as process:
        assert process.stdout.readline(), "the lab did not start"
        yield connect(folder)


def serve(make_cloud=Cloud):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # A setting of this network namespace only. It lets sshd have port 22.
    Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").write_text("0")
    cloud = make_cloud(Path.cwd())
    _Manager.register("cloud", lambda: cloud)
    server = _Manager(str(Path.cwd() / "socket"), b"lab").get_server()
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print("ready", flush=True)
    sys.stdin.read()
    os._exit(0)  # This is the namespace's first process, so all others end too.
