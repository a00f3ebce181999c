# SPDX-License-Identifier: Apache-2.0
"""Imports the user's functions, and copies their code for the islands.

A name is `package.module:attribute`, `package.module.attribute` or `path/file.py:attribute`. It is
resolved in the packed copy if YETO_RL_CODE names one, and otherwise in the current directory.
"""

from __future__ import annotations

import ast
import hashlib
import importlib
import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import reduce
from pathlib import Path
from typing import TYPE_CHECKING, Any

from yeto import _captured
from yeto._secrets import Secrets
from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.rl import user_files
from yeto.rl.user import stand_ins
from yeto.rl.user.tool_config import has_functions, read_tools
from yeto.text.tokenizer import tree_digest

if TYPE_CHECKING:
    from yeto.learner.options import Options

VARIABLE = "YETO_RL_CODE"
BUILT_IN = re.compile(
    r"(math|regex|json-schema|cybergym|cybergym-fix)(?::|$)|(https?|wss?)://|code(?:$|:[^a-z_])"
    r"|open-r1:|trl:(?=\w*(accuracy_reward|think_format_reward|soft_overlong_punishment)$)",
    re.IGNORECASE,
)
BYTES_MAX = 32 << 20
FILES_MAX = 2000
DATA_FILE_BYTES_MAX = 8 << 20  # A larger file that is not code is left out.
_SECRET_CODE = ("secrets.py", "credentials.py")
_SECRET_DATA = re.compile(
    r"secret|credential|password|api.?key|^id_[a-z0-9]+$|(^|(?<!answer)[_-])(token|keys?)(\.|$)"
    r"|\.(pem|key|p12|pfx|env)$",
    re.IGNORECASE,
)
_DATA_PATH = re.compile(r"(\w[\w.-]*/)*\w[\w.-]*")
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----(\s|\\n)+[A-Za-z0-9+/]{20}")
_KNOWN_FIXES = {  # By the module that cannot be imported.
    "renderers": "verifiers up to 0.5.2 needs an older one: pip install 'renderers<0.5'",
    "verifiers.v1": "this needs verifiers 0.4 or later, which pip finds only on Python 3.14; on a "
    "newer Python, install it with `uv pip install` or --requirements FILE",
}


def code_folder() -> Path:
    return Path(os.environ.get(VARIABLE) or ".").absolute()


def locate(path: str) -> Path:
    """Where a file is that a flag names: in the packed copy, or as written."""
    if os.environ.get(VARIABLE):
        return code_folder() / _packed_folder(path) / os.path.basename(path)
    return Path(os.path.expanduser(path)).absolute()


def load(name: str) -> Any:
    """The object that `name` stands for. Raises YetoError (E_CONFIG)."""
    place, attribute = split_name(name)
    user_files.prefer(code_folder())
    try:
        module = importlib.import_module(module_name(place))
    except (Exception, SystemExit) as error:  # The user's module may raise anything.
        hint = "fix the module; `python` must be able to import it"
        if isinstance(error, ImportError) and stand_ins.is_provided(error.name or ""):
            package = str(error.name).partition(".")[0]
            hint = (
                f"Yeto stands in for only a few modules of {package}; install the version that "
                "your code needs with --requirements FILE"
            )
        elif isinstance(error, ImportError) and error.name in _KNOWN_FIXES:
            hint = _KNOWN_FIXES[error.name]
        elif isinstance(error, ModuleNotFoundError) and not f"{place}.".startswith(
            f"{error.name}."
        ):
            hint = f"install {error.name} with --requirements FILE"
        elif isinstance(error, ModuleNotFoundError | FileNotFoundError):
            hint = "launch from the directory that holds the module, or write PATH/FILE.py:NAME"
        what = f"{place} cannot be imported: {describe_error(error)}"
        raise YetoError("E_CONFIG", what, name, hint) from error
    try:
        return reduce(getattr, attribute.split("."), module)
    except AttributeError:
        own = [
            key
            for key, value in vars(module).items()
            if getattr(value, "__module__", None) == module.__name__ and key[0] != "_"
        ]
        hint = f"it defines: {', '.join(own[:20]) or 'no function'}"
        raise YetoError("E_CONFIG", f"{place} has no `{attribute}`", name, hint) from None


def load_for(name: str, *frameworks: str) -> Any:
    """As `load`, for code that imports these frameworks, which need not be installed."""
    user_files.prefer(code_folder())
    stand_ins.provide(*frameworks)
    return load(name)


def agent_names(options: Options) -> list[str]:
    """The code that plays the episodes, each as MODULE:NAME."""
    names = [options.custom_agent_function_path, options.rl_env]
    if options.custom_generate_function_path:
        names.append(options.custom_generate_function_path)
        for setting in options.rl_env_arg or ():  # Miles' functions load others by name.
            key, _, value = setting.partition("=")
            names += [value] * key.endswith(("function_path", "specs_path"))
    if (path := options.tool_config_path) and has_functions(path):
        names.append(f"{path}:__name__")  # The whole file.
    elif path:
        names += [tool.class_name for tool in read_tools(locate(path))]
    return [name for name in names if name and "://" not in name]


def module_name(place: str) -> str:
    """The importable name of a module or file."""
    return user_files.name_of(locate(place)) if place.endswith(".py") else place


def describe_error(error: BaseException) -> str:
    """One line with the exception, and the last place outside of libraries that it passed."""
    place, trace = "", error.__traceback__
    while trace:
        file = trace.tb_frame.f_code.co_filename
        if not file.startswith(("<", str(Path(__file__).parents[1]), os.path.dirname(os.__file__))):
            if "site-packages" not in file:
                place = f" ({os.path.basename(file)}:{trace.tb_lineno})"
        trace = trace.tb_next
    return f"{type(error).__name__}: {' '.join(str(error).split())}{place}"


def is_json_text(spec: str) -> bool:
    """Whether --rl-algorithm-spec holds the settings themselves, and not the name of a file."""
    return spec.startswith("{") and spec.endswith("}")


def pack(options: Options, folder: Path) -> str:
    """Copies the code and files that the options name, with the local modules that they import,
    into `folder`. Installed packages are not copied. Returns `digest(folder)`."""
    names = [*(options.reward_function or ()), *agent_names(options)]
    spec = options.rl_algorithm_spec
    files = [spec] if spec and not is_json_text(spec) else []
    if options.tool_config_path and not has_functions(options.tool_config_path):
        _refuse_keys_in_tool_config(options.tool_config_path, options)
        files.append(options.tool_config_path)
    copy = _Copy(Path(folder), options)
    for name in filter(None, [*names, options.rl_loss_function]):
        if name.startswith("json-schema:"):
            files.append(name.partition(":")[2])
        elif not BUILT_IN.match(name):
            copy.add_named(split_name(name)[0])
    for path in files:
        copy.add_named_file(path)
    if copy.version_bound and options.code_host:
        what = (
            f"{copy.version_bound[0]} can be saved only for Python {_captured.PYTHON}, and other "
            "machines may have another version"
        )
        hint = (
            "define it in a module and import it; in a notebook, %%writefile rewards.py makes one"
        )
        raise YetoError("E_CONFIG", what, hint=hint)
    return digest(copy.folder)


def _refuse_keys_in_tool_config(path: str, options: Options) -> None:
    try:
        Secrets(options.reward_env or ()).refuse_file(locate(path).read_bytes())
    except YetoError as error:
        what = f"the tool config cannot be stored with the run: {error.what}"
        hint = "write ${oc.env:NAME} in its place, and add --reward-env NAME"
        raise YetoError("E_CONFIG", what, path, hint) from None


def digest(folder: Path) -> str:
    """The SHA-256 of a packed copy's names and contents."""
    return tree_digest(folder, [str(path.relative_to(folder)) for path in _files_in(folder)])


def split_name(name: str) -> tuple[str, str]:
    place, _, attribute = name.rpartition(":" if ":" in name else ".")
    if not place or not attribute or name.endswith(".py") or place[0] == "." and "/" not in place:
        hint = "write it like rewards:score or path/rewards.py:score"
        raise YetoError("E_CONFIG", f"{name} is not of the form MODULE:NAME", hint=hint)
    return place, attribute


def _packed_folder(path: str) -> str:
    """Each directory that a flag names has its own folder in the copy."""
    directory = os.fsencode(os.path.normpath(os.path.dirname(path)))
    return "" if directory == b"." else f"dir-{hashlib.sha256(directory).hexdigest():.8}"


def _files_in(folder: Path) -> Iterator[Path]:
    """All files below `folder`, except hidden ones, caches and virtual environments."""
    for directory, below, names in os.walk(folder):
        if "pyvenv.cfg" in names or "conda-meta" in below:
            below.clear()
            continue
        below[:] = sorted(one for one in below if one[0] != "." and one != "__pycache__")
        yield from (Path(directory, name) for name in sorted(names) if name[0] != ".")


_Root = tuple[Path, str]  # A directory that holds modules, and its folder in the copy.


class _Copy:
    def __init__(self, folder: Path, options: Options) -> None:
        self._options = options
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder.resolve()
        self._seen: set[Path] = set()
        self._packages: set[tuple[Path, _Root]] = set()
        self._modules: dict[str, Path] = {}
        self._bytes = 0
        self.version_bound: list[str] = []  # See _captured.Origin.

    def add_named(self, place: str) -> None:
        roots = [(code_folder(), "")]
        if place.endswith(".py"):
            if origin := _captured.origin_of(locate(place)):
                roots[:0] = [(Path(folder), "") for folder in origin.folders]
                self.version_bound += origin.version_bound
                self.add_named_file(os.path.join(os.path.dirname(place), _captured.VALUES))
            self.add_named_file(place, [(locate(place).parent, _packed_folder(place)), *roots])
            return
        top = place.partition(".")[0]
        for entry in map(Path, filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))):
            has_it = (entry / top).is_dir() or (entry / f"{top}.py").is_file()
            if has_it and not any(entry.glob("*.dist-info")):
                roots.append((entry.absolute(), ""))
        self._add_module(place, roots)

    def add_named_file(self, place: str, roots: Sequence[_Root] = ()) -> None:
        path = locate(place)
        if not path.is_file():
            hint = "a relative path starts in the directory that you launch from"
            raise YetoError("E_NOT_FOUND", f"the file {place} does not exist", hint=hint)
        self._add(path, (path.parent, _packed_folder(place)), roots, named=True)

    def _add_module(self, name: str, roots: Sequence[_Root]) -> None:
        """A package is copied whole, and of a folder without __init__.py only what is imported."""
        parts = name.split(".")
        if parts[0] == "yeto" or not all(parts):
            return
        for root in roots:
            for depth in range(1, len(parts) + 1):
                path = root[0].joinpath(*parts[:depth])
                if os.path.isfile(path / "__init__.py") or os.path.isfile(f"{path}.py"):
                    self._claim(".".join(parts[:depth]), path)
                if os.path.isfile(path / "__init__.py"):
                    if (path, root) not in self._packages:
                        self._packages.add((path, root))
                        for file in _files_in(path):
                            self._add(file, root, roots)
                    return
                if os.path.isfile(f"{path}.py"):
                    self._add(Path(f"{path}.py"), root, roots)
                    return

    def _claim(self, module: str, path: Path) -> None:
        """A process has one module of a name, so the second would silently be the first."""
        first = self._modules.setdefault(module, path.resolve())
        if first != path.resolve():
            what = f"your code imports two different modules called {module}"
            raise YetoError("E_CONFIG", what, f"{first} and {path}", "rename one of them")

    def _add(self, path: Path, root: _Root, roots: Sequence[_Root], named: bool = False) -> None:
        relative = path.relative_to(root[0])
        target = self.folder / root[1] / relative
        if target in self._seen or not path.is_file() or self.folder in path.resolve().parents:
            return
        self._seen.add(target)
        try:
            if not named and (reason := _why_left_out(path)):
                log.warning(f"{path} is not copied to the islands, because {reason}")
                return
            self._bytes += path.stat().st_size
            if self._bytes > BYTES_MAX or len(self._seen) > FILES_MAX:
                raise YetoError(
                    "E_CONFIG",
                    f"the code for the islands exceeds {BYTES_MAX >> 20} MiB or {FILES_MAX} files",
                    str(path),
                    "move data out of the package, or install it with --requirements",
                )
            self._refuse_keys(path)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, target)
            tree = ast.parse(target.read_bytes() if path.suffix == ".py" else "")
        except OSError as error:
            raise YetoError("E_IO", f"{path} cannot be copied: {error.strerror}") from error
        except (SyntaxError, ValueError):  # Importing the file reports this.
            return
        for node in ast.walk(tree):
            for module in _imported(node, relative):
                self._add_module(module, roots)
            # A string may name a data file beside the module.
            if isinstance(node, ast.Constant) and isinstance(text := node.value, str):
                if path.name == _captured.MODULE:
                    self._add_captured_data(text, roots)
                elif _DATA_PATH.fullmatch(text) and os.path.isfile(path.parent / text):
                    self._add(path.parent / text, root, roots)

    def _refuse_keys(self, path: Path) -> None:
        """The copy is stored with the run and in its --control-store."""
        secrets, content = Secrets(self._options.reward_env or ()), path.read_bytes()
        try:
            if path.suffix == ".py":
                with suppress(SyntaxError, ValueError):  # Importing the file reports this.
                    secrets.refuse_source(content.decode("utf-8-sig", errors="ignore"))
            else:
                secrets.refuse_file(content)
        except YetoError as error:
            what = f"{path.name} cannot be sent to the islands: {error.what}"
            hint = 'read os.environ["NAME"] in your code instead, and add --reward-env NAME'
            raise YetoError(error.code, what, str(path), hint) from None

    def _add_captured_data(self, text: str, roots: Sequence[_Root]) -> None:
        """A notebook opens files in its working directory."""
        path = code_folder() / (os.path.expanduser(text) if text.startswith("~/") else text)
        if not os.path.isfile(path) or not os.access(path, os.R_OK):
            return
        if not _DATA_PATH.fullmatch(text.removeprefix("./")):
            is_lost = self._options.code_host or not text.startswith(("/", "~/"))
            if is_lost and path.suffix != ".py":  # Each function has its script's __file__.
                log.warning(
                    f"{text} is not copied to the islands; if they lack it, put it below the "
                    "working directory, and name it like data/answers.json"
                )
            return
        self._add(path, (code_folder(), ""), roots)


def _imported(node: ast.AST, file: Path) -> list[str]:
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if not isinstance(node, ast.ImportFrom):
        return []
    base = [*(file.parts[: -node.level] if node.level else ()), *filter(None, [node.module])]
    return [".".join([*base, alias.name]) for alias in node.names]


def _why_left_out(path: Path) -> str:
    if path.suffix != ".py" and path.stat().st_size > DATA_FILE_BYTES_MAX:
        return f"it is larger than {DATA_FILE_BYTES_MAX >> 20} MiB"
    for name in (path.name, path.resolve().name):
        secret = name in _SECRET_CODE if name.endswith(".py") else _SECRET_DATA.search(name)
        if secret or name[0] == ".":
            return "it may hold a secret; pass secrets with --reward-env"
    with path.open("rb") as file:
        return "it holds a private key" if _PRIVATE_KEY.search(file.read(BYTES_MAX)) else ""
