# SPDX-License-Identifier: Apache-2.0
"""Lists the public functions, classes, constructors, methods and attributes of a source tree.

    python tests/compat/public_names.py python > tests/compat/COMMIT_python_names.txt

A line with a colon names a module. Each line below it has a name and its parameters, where `=`
marks a default and `*` a keyword-only parameter. `!` before a name marks an abstract method.
"""

import ast
import sys
from pathlib import Path

FUNCTIONS = ast.FunctionDef, ast.AsyncFunctionDef


def parameters(node):
    ordered = [*node.args.posonlyargs, *node.args.args]
    required = len(ordered) - len(node.args.defaults)
    names = [one.arg + "=" * (index >= required) for index, one in enumerate(ordered)]
    keywords = zip(node.args.kwonlyargs, node.args.kw_defaults, strict=True)
    names += [f"*{one.arg}" + "=" * bool(default) for one, default in keywords]
    return [name for name in names if name not in ("self", "cls")]


def members(kind):
    """Maps a class's own names to their parameters, or to None if they are not called."""
    found, fields = {}, []
    for node in ast.walk(kind):
        is_set = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if is_set and ast.unparse(node.value) == "self":
            found[node.attr] = None
    for node in kind.body:
        if isinstance(node, FUNCTIONS):
            marks = " ".join(map(ast.unparse, node.decorator_list))
            found[node.name] = (
                None if "property" in marks or "setter" in marks else parameters(node)
            )
            if "abstractmethod" in marks:
                found[f"!{node.name}"] = None
        elif isinstance(node, ast.Assign):
            found |= {one.id: None for one in node.targets if isinstance(one, ast.Name)}
        elif isinstance(node, ast.AnnAssign):
            found[node.target.id] = None
            if "ClassVar" not in ast.unparse(node.annotation):
                fields.append(node.target.id + "=" * bool(node.value))
    head = " ".join(map(ast.unparse, [*kind.decorator_list, *kind.bases]))
    if "dataclass" in head or "NamedTuple" in head:
        found.setdefault("__init__", fields)
    return {
        name: call
        for name, call in found.items()
        if name[0] != "_" or name.endswith("__") and name != "__post_init__"
    }


def public_names(path):
    found = {}
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, FUNCTIONS):
            found[node.name] = parameters(node)
        elif isinstance(node, ast.ClassDef):
            found[node.name] = None
            found |= {f"{node.name}.{name}": call for name, call in members(node).items()}
    return {name: call for name, call in found.items() if name[0] != "_"}


def modules(root):
    """The files of the public modules of the package in `root`, by their names."""
    found = {}
    for path in sorted(root.glob("yeto/**/*.py")):
        parts = path.relative_to(root).with_suffix("").parts
        if not any(part.startswith("_") and not part.endswith("__") for part in parts):
            found[".".join(parts).removesuffix(".__init__")] = path
    return found


if __name__ == "__main__":
    for module, path in modules(Path(sys.argv[1])).items():
        print(f"{module}:")
        for name, call in public_names(path).items():
            print(name if call is None else f"{name}({' '.join(call)})")
