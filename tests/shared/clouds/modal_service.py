# SPDX-License-Identifier: Apache-2.0
"""A stand-in of Modal's gRPC services for the real SDK. Run it in a network namespace.

A sandbox is a process whose home is $CLOUD/NAME, which is deleted when it ends. A Volume is a
folder in $CLOUD/.volumes, and a tunnel a proxy with another address and port. A sandbox with a GPU
that $CLOUD/sold-out names stays in the queue. $CLOUD/requests.jsonl lists what was asked for.
A head node takes itself to be older by the seconds in $CLOUD/age.
"""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass
from grpclib import GRPCError, Status
from grpclib.const import Cardinality, Handler
from grpclib.server import Server
from modal_proto import api_pb2, task_command_router_pb2

URL = "http://127.0.0.1:8170"
TOKEN = {"MODAL_TOKEN_ID": "ak-1", "MODAL_TOKEN_SECRET": "seeded-secret"}
DONE = {"status": "GENERIC_STATUS_SUCCESS"}
FIXED: dict[str, Any] = {
    "AppGetOrCreate": {"app_id": "ap-1"},
    "AuthTokenGet": {"token": "e30.e30.e30"},
    "EnvironmentGetOrCreate": {
        "environment_id": "en-1",
        "metadata": {"settings": {"image_builder_version": "2025.06"}},
    },
    "ImageGetOrCreate": {"image_id": "im-1", "result": DONE},
    "TaskGetCommandRouterAccess": {"url": URL, "jwt": "e30.e30.e30"},
    "SandboxGetCommandRouterAccess": {"url": URL, "jwt": "e30.e30.e30"},
}


@dataclass
class Sandbox:
    id: str
    order: Any
    home: Path
    process: Any = None
    result: dict[str, Any] = field(default_factory=dict)
    proxies: dict[int, Any] = field(default_factory=dict)
    output: Path = Path()

    def own_path(self, path: str) -> str:
        return f"{self.home}{path}" if path.startswith("/tmp/yeto-") else path


class Modal:
    def __init__(self, cloud: Path) -> None:
        self.cloud, self.volumes = cloud, cloud / ".volumes"
        self.volumes.mkdir(exist_ok=True)
        self.sandboxes: dict[str, Sandbox] = {}
        self.commands: dict[str, dict[str, Any]] = {}
        self.tasks: set[Any] = set()

    def note(self, **event: Any) -> None:
        with open(self.cloud / "requests.jsonl", "a") as file:
            print(json.dumps(event), file=file)

    def running(self) -> dict[str, Sandbox]:
        return {one.order.definition.name: one for one in self.sandboxes.values() if not one.result}

    async def create(self, order: Any) -> dict[str, Any]:
        asked = order.definition
        if asked.name in self.running():
            raise GRPCError(Status.ALREADY_EXISTS, "the name is taken")
        self.note(create=MessageToDict(asked, preserving_proto_field_name=True))
        # The SDK tells the two kinds of sandbox by the length of their ids.
        width = 22 if isinstance(order, api_pb2.SandboxCreateRequest) else 26
        made = Sandbox(f"sb-{len(self.sandboxes):0{width}}", order, self.cloud / asked.name)
        made.output = self.cloud / f"{made.id}.log"
        self.sandboxes[made.id] = made
        sold_out = self.cloud / "sold-out"
        gpu = asked.resources.gpu_config.gpu_type or "cpu"
        if not (sold_out.exists() and gpu in sold_out.read_text().split()):
            await self.boot(made)
        return {"sandbox_id": made.id}

    async def boot(self, box: Sandbox) -> None:
        asked = box.order.definition
        for port in asked.open_ports.ports:
            assert port.unencrypted
            host = f"127.0.0.{2 + len(box.proxies)}"
            box.proxies[port.port] = await asyncio.start_server(
                partial(self.forward, port.port), host, 0
            )
        mounts = {one.mount_path: self.volumes / one.volume_id[3:] for one in asked.volume_mounts}
        command = [str(mounts.get(word, box.own_path(word))) for word in asked.entrypoint_args]
        if (age := self.cloud / "age").exists():
            command[2] = command[2].replace(
                "began=$(date +%s)", f"began=$(($(date +%s) - {age.read_text()}))"
            )
        kept = ("PATH", "PYTHONPATH", "YETO_PYTHON", "CLOUD", "OMP_NUM_THREADS")
        kept += ("OPENBLAS_CORETYPE", "OPENBLAS_NUM_THREADS")  # They change NumPy's rounding.
        env = {name: os.environ[name] for name in kept if name in os.environ}
        env |= {"HOME": str(box.home), "YETO_NODE": str(box.home), "MODAL_SERVER_URL": URL}
        box.home.mkdir()
        with open(box.output, "w") as log:
            box.process = await asyncio.create_subprocess_exec(
                *command, env=env | {"SANDBOX": str(box.output)}, stdin=subprocess.DEVNULL,
                stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip

        async def watch() -> None:
            code = await box.process.wait()
            self.end(box, {"status": "GENERIC_STATUS_FAILURE", "exitcode": code} if code else DONE)

        self.tasks.add(asyncio.create_task(watch()))

    def end(self, box: Sandbox, result: dict[str, Any]) -> None:
        if not box.result:
            box.result = result
            for file in Path("/proc").glob("[0-9]*/environ"):
                with suppress(OSError):
                    if f"SANDBOX={box.output}\0".encode() in file.read_bytes():
                        os.kill(int(file.parent.name), signal.SIGKILL)
            for proxy in box.proxies.values():
                proxy.close()
            shutil.rmtree(box.home, ignore_errors=True)
            self.note(end=box.order.definition.name, status=result["status"])

    async def forward(self, port: int, reader: Any, writer: Any) -> None:
        async def copy(source: Any, sink: Any) -> None:
            try:
                while data := await source.read(1 << 16):
                    sink.write(data)
                    await sink.drain()
            finally:
                sink.close()

        try:
            inner_reader, inner_writer = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            return writer.close()
        self.note(tunnel=port)
        both = copy(reader, inner_writer), copy(inner_reader, writer)
        await asyncio.gather(*both, return_exceptions=True)

    async def about_sandbox(self, method: str, box: Sandbox, request: Any) -> dict[str, Any]:
        match method:
            case "SandboxGetTaskId" if box.result:
                return {"task_result": box.result}
            case "SandboxGetTaskId":
                return {"task_id": f"ta-{box.id}"} if box.process else {}
            case "SandboxGetStatus":
                state = "TERMINATED" if box.result else "READY" if box.process else "CREATED"
                return {"status": {"state": f"STATE_{state}"}}
            case "SandboxGetTunnels":
                ends = {port: one.sockets[0].getsockname() for port, one in box.proxies.items()}
                tunnels = [
                    {"container_port": port, "unencrypted_host": host, "unencrypted_port": public}
                    for port, (host, public) in ends.items()
                ]
                return {"tunnels": tunnels, "result": DONE}
            case "SandboxTagsGet":
                return {"tags": box.order.tags}
            case "SandboxWait":
                return {"metadata": {"app_id": "ap-1"}, "result": box.result}
            case "SandboxTerminate":
                self.end(box, {"status": "GENERIC_STATUS_TERMINATED"})
        return FIXED.get(method, {})

    def about_volume(self, method: str, request: Any) -> dict[str, Any]:
        def entry(name: str) -> dict[str, Any]:
            return {"volume_id": f"vo-{name}", "metadata": {"name": name, "version": 2}}

        if method == "VolumeList":
            return {"items": [entry(one.name) for one in self.volumes.iterdir()]}
        if method == "VolumeGetOrCreate":
            folder = self.volumes / request.deployment_name
            if request.object_creation_type:
                folder.mkdir(exist_ok=True)
            elif not folder.exists():
                raise GRPCError(Status.NOT_FOUND, "no such Volume")
            return entry(folder.name)
        folder = self.volumes / request.volume_id[3:]
        if method == "VolumeDelete":
            shutil.rmtree(folder)
            return {}
        assert method == "VolumeListFiles2"
        files = [{"path": one.name, "mtime": int(one.stat().st_mtime)} for one in folder.iterdir()]
        return {"entries": [one | {"type": "FILE"} for one in files]}

    async def about_command(self, method: str, request: Any) -> dict[str, Any]:
        """The only program is Modal's tool that reads or writes one file."""
        if method == "TaskExecStart":
            ((action, what),) = json.loads(request.command_args[1]).items()
            path = Path(self.sandboxes[request.task_id[3:]].own_path(what["path"]))
            command = self.commands[request.exec_id] = {"path": path, "done": asyncio.Event()}
            command |= {"code": 0, "out": b"", "err": b""}
            if action == "ReadFile" and path.exists():
                command["out"] = path.read_bytes()
            elif action == "ReadFile":
                command |= {"code": 1, "err": b'{"error_kind": "NotFound", "message": "no file"}'}
            if action == "ReadFile":
                command["done"].set()
            return {}
        command = self.commands[request.exec_id]
        await command["done"].wait()
        if method == "TaskExecStdioRead":
            kind = task_command_router_pb2.TaskExecStdioFileDescriptor.Name(request.file_descriptor)
            return {"data": command["out" if kind.endswith("STDOUT") else "err"]}
        return {"code": command["code"]}

    async def answer(self, method: str, request: Any) -> dict[str, Any]:
        def entry(box: Sandbox) -> dict[str, Any]:
            return {"sandbox": {"id": box.id, "metadata": {"app_id": "ap-1"}}}

        if method == "SandboxCreate":
            return await self.create(request)
        if method == "SandboxListPage":
            return {"sandboxes": [entry(box) for box in self.running().values()]}
        if method == "SandboxGetByName" and request.name in self.running():
            return {"sandbox": entry(self.running()[request.name])}
        if method in ("SandboxGetByName", "SandboxGetFromName"):
            raise GRPCError(Status.NOT_FOUND, "no such sandbox")
        if method.startswith("Sandbox") and request.sandbox_id:
            return await self.about_sandbox(method, self.sandboxes[request.sandbox_id], request)
        if method.startswith("Volume"):
            return self.about_volume(method, request)
        if method.startswith("TaskExec"):
            return await self.about_command(method, request)
        return FIXED.get(method, {})

    async def serve(self, method: str, reply: Any, stream: Any) -> None:
        if stream.metadata.get("x-modal-token-id", "ak-1") != TOKEN["MODAL_TOKEN_ID"]:
            raise GRPCError(Status.UNAUTHENTICATED, "unknown token")
        request, fields = await stream.recv_message(), {}
        if method == "TaskExecStdinWriteStream":
            command = self.commands[request.start.exec_id]
            content = b"".join([part.data async for part in stream])
            command["path"].parent.mkdir(parents=True, exist_ok=True)
            command["path"].write_bytes(content)
            command["done"].set()
        else:
            fields = await self.answer(method.removesuffix("V2"), request)
        if method != "TaskExecStdioRead" or fields["data"]:
            await stream.send_message(reply(**fields))

    def __mapping__(self) -> dict[str, Handler]:
        handlers = {}
        for module in (api_pb2, task_command_router_pb2):
            for service in module.DESCRIPTOR.services_by_name.values():
                for one in service.methods:
                    kind = Cardinality((one.client_streaming, one.server_streaming))
                    request, reply = map(GetMessageClass, (one.input_type, one.output_type))
                    handlers[f"/{service.full_name}/{one.name}"] = Handler(
                        partial(self.serve, one.name, reply), kind, request, reply
                    )
        return handlers


async def main(cloud: Path) -> None:
    server = Server([Modal(cloud)])
    await server.start("127.0.0.1", int(URL.rpartition(":")[2]))
    (cloud / "requests.jsonl").touch()
    await server.wait_closed()


if __name__ == "__main__":
    sys.exit(asyncio.run(main(Path(os.environ["CLOUD"]))))
