# SPDX-License-Identifier: Apache-2.0
"""The layers of the Python package. Every import statement counts, also inside a function.
In `bridge`, so does `import_module` with a module's name."""

import ast
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

# A part of the package may import only parts in lower layers.
LAYERS = {
    "": 0,
    "_core": 0,
    "_reports": 0,
    "migrate": 1,
    "_file_lock": 1,
    "_model_config": 1,
    "_shared_answers": 1,
    "child_process": 1,
    "errors": 1,
    "executable": 1,
    "host": 1,
    "json_text": 1,
    "node_install": 1,
    "terminal": 1,
    "_captured": 2,
    "_secrets": 2,
    "bridge": 2,
    "media": 2,
    "report": 2,
    "text": 3,
    "api": 3,
    "ascend": 3,
    "generation": 4,
    "learner": 4,
    "environments": 5,
    "backends": 5,
    "kernels": 6,
    "decoder": 7,
    "tasks": 8,
    "engines": 9,
    "rl": 10,
    "preflight": 10,
    "self_test": 11,
    "_login_fetch": 11,
    "_prefetch": 11,
    "inference": 11,
    "gguf": 11,
    "__main__": 10,
    "wheel": 11,
}
# These modules need the part whose stored work they upgrade, and count as a member of it.
HELPERS = {"yeto.migrate.results": "inference", "yeto.migrate.tensors": "tasks"}
HELPERS["yeto.kernels.check"] = "backends"  # Their own fast paths are compared by it too.
FRAMEWORKS = {"torch", "transformers", "peft", "bitsandbytes", "mlx", "megatron", "diffusers"}
WITHOUT_FRAMEWORK = {"", "api", "errors", "bridge", "report", "learner", "__main__"}


def part_of(module):
    if module in HELPERS:
        return HELPERS[module]
    return (module.split(".") + [""])[1]


def imports_of(package: Path):
    """For each module of the package, the modules that it imports."""
    paths = {}
    for path in package.rglob("*.py"):
        parts = path.relative_to(package.parent).with_suffix("").parts
        paths[".".join(parts).removesuffix(".__init__")] = path
    imports = {}
    for module, path in paths.items():
        found = imports[module] = set()
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import):
                found |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                above = path.relative_to(package.parent).parts[: -node.level] if node.level else ()
                base = ".".join(filter(None, [*above, node.module]))
                names = [f"{base}.{alias.name}" for alias in node.names]
                found |= {name if name in paths else base for name in names}
            elif part_of(module) == "bridge" and isinstance(node, ast.Call):
                if ast.unparse(node.func).endswith("import_module"):
                    found |= {ast.unparse(node.args[0]).strip("'")} & paths.keys()
    return imports


def check_package(package: Path) -> list[str]:
    imports, breaches = imports_of(package), []
    for module, found in sorted(imports.items()):
        part = part_of(module)
        if part not in LAYERS:
            breaches.append(f"{module}: has no layer; add {part} to LAYERS")
            continue
        for name in sorted(found):
            top = name.partition(".")[0]
            if top in FRAMEWORKS and part in WITHOUT_FRAMEWORK:
                breaches.append(f"{module}: imports the framework {top}")
            elif top == "yeto" and part_of(name) != part:
                if LAYERS.get(part_of(name), 0) >= LAYERS[part]:
                    breaches.append(f"{module}: imports {name}, which is not in a lower layer")
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        breaches.append(f"import cycle: {' → '.join(reversed(error.args[1]))}")
    return breaches
