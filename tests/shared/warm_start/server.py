# SPDX-License-Identifier: Apache-2.0
"""Imports the libraries, but nothing of Yeto, and forks a process for each request."""

import ctypes
import fcntl
import gc
import json
import os
import runpy
import signal
import socket
import sys
from contextlib import suppress
from importlib import import_module
from select import select

LIBRARIES = "peft", "transformers.models.llama.modeling_llama", "diffusers.pipelines.pipeline_utils"
SETTINGS = dict.fromkeys(
    ["OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "HF_HUB_DISABLE_PROGRESS_BARS"], "1"
)
READ_AT_IMPORT = "HF_", "TORCH_", "ATEN_", "CUDA_", "LD_", "MALLOC_", "XDG_CACHE"


def reap_children(*_):
    """Ignoring SIGCHLD would discard their CPU time, which scripts/test_times.py reports."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def accept(listener):
    """Returns a connection, in a process of its own."""
    signal.signal(signal.SIGCHLD, reap_children)
    with listener:
        while sys.stdin not in select([listener, sys.stdin], [], [])[0]:
            client, _ = listener.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return client
            client.close()
    os._exit(0)


def imports_the_same(request):
    env = request["env"]
    names = [name for name in env if name.startswith(READ_AT_IMPORT) and name != "HF_HUB_OFFLINE"]
    path = env["PYTHONPATH"].replace("megatron_shims", "")  # Those wait for Megatron's import.
    path = path.replace("npu_shims", "") if "--device=cpu" in request["argv"] else path
    is_plain = request["prefix"] == sys.prefix and "_shims" not in path
    return is_plain and all(env[name] == os.environ.get(name) for name in names)


def enter_namespaces(pid):
    """A test's processes must stay in the network that it has made for them."""
    for kind in ("user", "net", "mnt"):
        if os.readlink(path := f"/proc/{pid}/ns/{kind}") != os.readlink(f"/proc/self/ns/{kind}"):
            with open(path, "rb") as namespace:
                if kind == "mnt" or ctypes.CDLL(None).setns(namespace.fileno(), 0):
                    return False
    return True


def supervise(client):
    """Returns in a new process. This one reports its exit, and kills it if the client is killed."""
    os.setsid()
    client.send(b"accepted")
    if (pid := os.fork()) == 0:
        return client.close()
    try:
        while not (ended := os.waitpid(pid, os.WNOHANG))[0]:
            if select([client], [], [], 0.05)[0]:
                os.kill(pid, ord(client.recv(1) or bytes([signal.SIGKILL])))
        client.send(b"%d" % os.waitstatus_to_exitcode(ended[1]))
    finally:
        os.killpg(os.getpid(), signal.SIGKILL)  # The group that `setsid` made above.


def run(request, files):
    moved = [fcntl.fcntl(file, fcntl.F_DUPFD, max(request["files"]) + 1) for file in files]
    for file in files:
        os.close(file)
    for file, number in zip(moved, request["files"], strict=True):
        os.dup2(file, number)
        os.close(file)
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    sys.orig_argv, sys.argv = request["argv"], request["argv"][2:]
    sys.path[:] = [request["cwd"], *request["path"]]
    import_module("huggingface_hub.constants").HF_HUB_OFFLINE = os.getenv("HF_HUB_OFFLINE") == "1"
    import_module("numpy.random").seed()
    import_module("torch").seed()
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def main():
    os.environ.update(SETTINGS)
    gc.disable()
    for name in LIBRARIES:
        import_module(name)
    # Its first call compiles a thousand patterns.
    import_module("transformers.conversion_mapping").get_checkpoint_conversion_mapping("llama")
    gc.freeze()
    gc.enable()
    client = accept(socket.socket(fileno=int(sys.argv[1])))
    text, files, *_ = socket.recv_fds(client, 1 << 20, 64)
    request = json.loads(text)
    if not (imports_the_same(request) and enter_namespaces(request["pid"])):
        os._exit(0)
    supervise(client)
    run(request, files)


if __name__ == "__main__":
    main()
