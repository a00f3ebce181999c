# SPDX-License-Identifier: Apache-2.0
"""Orders for GPU pods name the oldest CUDA version that their host's driver may have.

With CUDA 13 every job can run, and PyPI has its PyTorch (see yeto/node_install.py).
"""

from typing import Any

from sky.adaptors import runpod
from sky.provision.runpod.api import commands
from sky.server import plugins

MIN_CUDA = "13.0"
_REQUEST = runpod.rest_request
_SPOT_MUTATION = commands.generate_spot_pod_deployment_mutation


def _request(method: str, path: str, *arguments: Any, **options: Any) -> Any:
    if (method, path) == ("POST", "/pods") and "gpu" in options["json"]:
        options["json"]["gpu"]["minCudaVersion"] = MIN_CUDA
    return _REQUEST(method, path, *arguments, **options)


def _spot_mutation(**order: Any) -> str:
    text: str = _SPOT_MUTATION(**order)
    return text.replace("input: {", f'input: {{ minCudaVersion: "{MIN_CUDA}",', 1)


class MinimumCuda(plugins.BasePlugin):
    """Runs in the API server. SkyPilot has no setting for it."""

    def install(self, extension_context: Any) -> None:
        runpod.rest_request = _request
        commands.generate_spot_pod_deployment_mutation = _spot_mutation
