# SPDX-License-Identifier: Apache-2.0
"""`import_everything.py REPORT NAME...` imports modules, and writes the errors to a JSON file.

`PACKAGE.*` is all modules of a package, and `*` the top-level modules of all distributions. After
the name `GPU`, PyTorch claims to have one, because libraries import their kernels only then.
"""

import json
import sys
import traceback
from importlib import import_module, metadata
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace


def claim_a_gpu():
    import_module("torch._dynamo")  # These would call the driver.
    import_module("transformers.modeling_utils")
    cuda = import_module("torch").cuda
    gpu = SimpleNamespace(
        name="NVIDIA H100", major=9, minor=0, total_memory=80 << 30, multi_processor_count=132
    )
    cuda.is_available = lambda: True
    cuda.device_count = lambda: 1
    cuda.current_device = lambda: 0
    cuda.get_device_properties = lambda *_, **__: gpu


def modules_of(name):
    if name == "*":
        names = filter(str.isidentifier, metadata.packages_distributions())
        # The others are shared libraries, or parts of another module.
        return sorted(one for one in names if not one.startswith(("_", "torch_memory_saver_hook")))
    if not name.endswith(".*"):
        return [name]
    folder = Path(next(iter(find_spec(name[:-2]).submodule_search_locations)))
    paths = (path.relative_to(folder).with_suffix("") for path in sorted(folder.rglob("*.py")))
    modules = (name[:-1] + ".".join(path.parts) for path in paths if path.name != "__main__")
    return [module.removesuffix(".__init__") for module in modules]


def main(report, *names):
    errors = {}
    for name in names:
        if name == "GPU":
            claim_a_gpu()
            continue
        for module in modules_of(name):
            try:
                import_module(module)
                errors[module] = None
            except (Exception, SystemExit):
                errors[module] = traceback.format_exc(limit=-4)
    Path(report).write_text(json.dumps(errors))


if __name__ == "__main__":
    main(*sys.argv[1:])
