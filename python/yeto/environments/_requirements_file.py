# SPDX-License-Identifier: Apache-2.0
"""Copies a requirements file into a folder that works on any machine, and holds no credentials."""

import os
import re
import shutil
import subprocess
from collections.abc import Collection, Iterator
from pathlib import Path
from urllib.parse import unquote

from packaging.requirements import InvalidRequirement, Requirement

from yeto.errors import YetoError

FOLDER = "yeto-requirements"  # In the copy of the user's code.
REQUIREMENTS, CONSTRAINTS = "requirements.txt", "constraints.txt"
VARIABLE = re.compile(r"\$\{([A-Z0-9_]+)\}")  # The only form that pip and uv expand.
_WHEEL_BYTES_MAX = 256 << 20
_OPTION = re.compile(r"(--[\w-]+|-\w)[\s=]*(.*)")
_LOCAL_WHEEL = re.compile(r"([\w.-]+(?:\[.*?\])?\s*@\s*)?(.+?\.whl)\b(.*)")
_REMOTE_URL = re.compile(r"(?<!file)://|^\$\{|@\s*\$\{")
_GIT_URL = re.compile(r"git\+(\w+://[^/\s]+/[^@#\s]+)(?:@([^#\s]+))?")
_CREDENTIAL = re.compile(
    r"://[^/\s:]*:([^/\s]+)@|https?://([^/\s:]+):?@"
    r"|[?&][\w-]*(?:token|key|secret|password|sig|signature)=([^&#\s]+)",
    re.IGNORECASE,
)


def pack(file: str, folder: Path, variables: Collection[str]) -> None:
    """Writes REQUIREMENTS and CONSTRAINTS, with the files that they include, and copies local
    wheels beside them. `variables` are the environment variables that the islands get."""
    folder.mkdir(parents=True, exist_ok=True)
    packer = _Packer(folder, variables)
    try:
        packer.add_file(_local_path(file, Path()), REQUIREMENTS)
    except OSError as error:
        code = "E_NOT_FOUND" if isinstance(error, FileNotFoundError) else "E_IO"
        hint = "a path in a requirements file is relative to that file"
        what = f"--requirements: cannot read {error.filename}: {error.strerror}"
        raise YetoError(code, what, file, hint if packer.has_read else "check the path") from None
    for name, lines in packer.lines.items():
        (folder / name).write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")


def _with_commit(match: re.Match[str]) -> str:
    """A Git URL with the commit that its branch or tag has now, so that all islands get that."""
    url, ref = match[1], os.path.expandvars(match[2] or "HEAD")
    if re.fullmatch(r"[0-9a-f]{7,40}", ref):
        return match[0]
    names = (f"refs/tags/{ref}^{{}}", f"refs/tags/{ref}", f"refs/heads/{ref}", ref)
    command = ["git", "ls-remote", os.path.expandvars(url), *names]
    try:
        lines = subprocess.check_output(command, text=True, timeout=60).splitlines()
        commits = {name: commit for commit, name in map(str.split, lines)}
        return f"git+{url}@{next(commits[name] for name in names if name in commits)}"
    except (OSError, subprocess.SubprocessError, StopIteration):
        what = f"--requirements: git cannot find the commit of {match[0]}"
        raise YetoError("E_NOT_FOUND", what, hint="check the URL, or end it with @COMMIT") from None


class _Packer:
    def __init__(self, folder: Path, variables: Collection[str]) -> None:
        self.lines: dict[str, list[str]] = {REQUIREMENTS: [], CONSTRAINTS: []}
        self.has_read = False
        self._folder, self._variables = folder, variables
        self._seen: set[tuple[Path, str]] = set()
        self._wheel_bytes = 0

    def add_file(self, file: Path, kind: str) -> None:
        if (file.resolve(), kind) in self._seen:
            return
        self._seen.add((file.resolve(), kind))
        for number, line in _lines_of(file):
            self.has_read = True
            try:
                self._check_credentials(line)
                self._add_line(line, file.parent, kind)
            except YetoError as error:
                where = error.where or f"{file}:{number}"
                raise YetoError(error.code, error.what, where, error.hint) from None

    def _check_credentials(self, line: str) -> None:
        expanded = os.path.expandvars(line)
        if "git+" in expanded and _CREDENTIAL.search(expanded):
            what = "a Git URL in --requirements has a token, which would be on git's command line"
            hint = "build it with `pip wheel --no-deps URL`, and list the .whl file"
            raise YetoError("E_CONFIG", what, hint=hint)
        for groups in _CREDENTIAL.findall(line):
            if not VARIABLE.fullmatch("".join(groups)):
                what = "a URL in --requirements has a password or token, and the file is stored"
                hint = "write ${INDEX_TOKEN} in its place, and add --reward-env INDEX_TOKEN"
                raise YetoError("E_CONFIG", what, hint=hint)
        for name in VARIABLE.findall(line):
            if name not in self._variables or not os.environ.get(name):
                what = f"--requirements uses the variable {name}, which the run does not get"
                raise YetoError("E_CONFIG", what, hint=f"export it, and add --reward-env {name}")

    def _add_line(self, line: str, directory: Path, kind: str) -> None:
        match = _OPTION.fullmatch(line)
        option, value = match.groups() if match else ("", line)
        is_remote = _REMOTE_URL.search(value)
        if option in ("-r", "--requirement"):
            self.add_file(_local_path(value, directory), kind)
        elif option in ("-c", "--constraint"):
            self.add_file(_local_path(value, directory), CONSTRAINTS)
        elif option in ("-f", "--find-links") and not is_remote:
            for path in sorted(_local_path(value, directory).iterdir()):
                if path.name.endswith((".whl", ".tar.gz")):
                    self._copy(path)
            self.lines[kind].append("--find-links .")
        elif option not in ("", "-e", "--editable"):
            self.lines[kind].append(line)
        elif is_remote:
            self.lines[kind].append(_GIT_URL.sub(_with_commit, value))
        elif wheel := _LOCAL_WHEEL.fullmatch(value):
            path = _local_path(wheel[2], directory)
            self._copy(path)
            self.lines[kind].append(f"{wheel[1] or ''}./{path.name}{wheel[3]}")
        else:
            _check_requirement(value, is_editable=bool(option))
            self.lines[kind].append(value)

    def _copy(self, path: Path) -> None:
        self._wheel_bytes += path.stat().st_size
        if self._wheel_bytes > _WHEEL_BYTES_MAX:
            what = f"the local wheels of --requirements exceed {_WHEEL_BYTES_MAX >> 20} MiB"
            raise YetoError("E_CONFIG", what, hint="put them on an index or at a URL")
        shutil.copyfile(path, self._folder / path.name)


def _check_requirement(text: str, is_editable: bool) -> None:
    if is_editable or re.match(r"\.|[^;]*/", text):
        what = f"{text} is a local path, which the islands do not have"
        hint = "build it with `pip wheel --no-deps PATH`, and list the .whl file"
        raise YetoError("E_CONFIG", what, hint=hint)
    try:
        Requirement(re.split(r"\s--", os.path.expandvars(text))[0])
    except InvalidRequirement:
        hint = "write one package on each line, such as openai>=2"
        raise YetoError("E_CONFIG", "this line is not a pip requirement", hint=hint) from None


def _local_path(text: str, directory: Path) -> Path:
    if _REMOTE_URL.search(text):
        raise YetoError("E_CONFIG", "a requirements file must be a local file", hint="download it")
    if text.startswith("file://"):
        text = unquote(text.removeprefix("file://"))
    return directory / os.path.expanduser(text.strip("\"'"))


def _lines_of(file: Path) -> Iterator[tuple[int, str]]:
    """Without comments. Continued lines are joined, and have the number of their last part."""
    lines = file.read_text(encoding="utf-8-sig", errors="replace").splitlines()
    joined = ""
    for number, line in enumerate([*lines, ""], 1):
        line = re.sub(r"(^|\s)#.*", "", line)
        joined += line.removesuffix("\\")
        if joined.strip() and not line.endswith("\\"):
            yield number, joined.strip()
            joined = ""
