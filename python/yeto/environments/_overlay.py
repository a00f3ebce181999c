# SPDX-License-Identifier: Apache-2.0
"""Installs --requirements into an overlay: a folder with only what an environment lacks.

uv keeps what its target folder has already. So the folder first gets a placeholder, metadata
without code, for each package of the environment. uv then finds conflicts without downloading
those packages, even for an environment that exists only as a lock file.
"""

import hashlib
import platform
import re
import shutil
import tempfile
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path

from packaging.utils import canonicalize_name
from packaging.version import Version

from yeto._file_lock import locked
from yeto.environments import _uv
from yeto.environments._baseline import Baseline
from yeto.environments._search_path import OVERLAYS
from yeto.environments.build import own_root
from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.learner.process.outage import retrying
from yeto.text.tokenizer import tree_digest

_PINS = ".pins"  # The suffix of the files with the versions that launch chose.
_PLACEHOLDER, _COMPLETE = "PLACEHOLDER", ".complete"


def install(packed: Path, baseline: Baseline) -> Path:
    """The overlay for a packed requirements file, with the recorded versions if they fit."""
    pins = _read_pins(packed, baseline)
    first = _folder(packed, baseline, {})
    if (first / _COMPLETE).exists() and not _changes(pins, baseline.versions | versions_in(first)):
        return first  # Islands that share a disk with the launch need no index.
    try:
        return _install_once(packed, baseline, pins)
    except YetoError as error:
        if error.code != "E_CONFLICT" or not pins:
            raise
    overlay = _install_once(packed, baseline, {})
    changes = ", ".join(_changes(pins, baseline.versions | versions_in(overlay)))
    log.warning(f"the run's versions do not fit this {baseline.name} environment; using {changes}")
    return overlay


def record_versions(packed: Path, baseline: Baseline, overlay: Path) -> None:
    """Later installations from `packed` take the versions of the first recorded overlay."""
    path = packed / f"{baseline.name}{_PINS}"
    if not path.exists():
        lines = (f"{name}=={version}\n" for name, version in versions_in(overlay).items())
        path.write_text("".join(lines))


def versions_in(overlay: Path) -> dict[str, str]:
    found = metadata.distributions(path=[str(overlay)])
    return dict(sorted((canonicalize_name(one.name), one.version) for one in found))


def modules_in(overlay: Path) -> set[str]:
    names = (path.name for path in overlay.iterdir() if path.suffix in ("", ".py", ".so"))
    return {name.partition(".")[0] for name in names}


def _read_pins(packed: Path, baseline: Baseline) -> dict[str, str]:
    """An interpreter that launch could not see follows the versions for Yeto's."""
    for path in (packed / f"{baseline.name}{_PINS}", packed / f"yeto{_PINS}"):
        if path.exists():
            pairs = (line.split("==") for line in path.read_text().splitlines())
            return {name: version for name, version in pairs if name not in baseline.pinned}
    return {}


def _changes(pins: Mapping[str, str], versions: Mapping[str, str]) -> list[str]:
    changed = (name for name, pin in pins.items() if versions.get(name, pin) != pin)
    return [f"{name} {versions[name]} instead of {pins[name]}" for name in changed]


def _folder(packed: Path, baseline: Baseline, pins: Mapping[str, str]) -> Path:
    files = tree_digest(packed, [path.name for path in packed.iterdir() if path.suffix != _PINS])
    facts = [files, platform.machine(), Path(baseline.python).parent]
    limits = [sorted(baseline.versions.items()), sorted(map(str, baseline.needs)), pins]
    digest = hashlib.sha256(repr([facts, limits]).encode()).hexdigest()[:16]
    return own_root().absolute() / OVERLAYS / f"{baseline.name}-{baseline.tag}-{digest}"


def _install_once(packed: Path, baseline: Baseline, pins: Mapping[str, str]) -> Path:
    folder = _folder(packed, baseline, pins)
    folder.parent.mkdir(parents=True, exist_ok=True)
    with locked(f"{folder}.lock"):
        if (folder / _COMPLETE).exists():
            return folder
        log.info(f"installing --requirements into {folder}")
        try:
            retrying(lambda: _fill(folder, packed, baseline, pins))
        except YetoError as error:
            shutil.rmtree(folder)
            raise _explained(error, baseline) from None
        (folder / _COMPLETE).touch()
    return folder


def _fill(folder: Path, packed: Path, baseline: Baseline, pins: Mapping[str, str]) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    placeholders = {name: _write_placeholder(folder, name, baseline) for name in baseline.versions}
    exact = {**pins, **{name: baseline.versions[name] for name in baseline.pinned}}
    constraints = [f"{name}=={version}" for name, version in exact.items()]
    required = []
    for need in baseline.needs:
        version = baseline.versions.get(canonicalize_name(need.name))
        if version is None:
            constraints.append(str(need))
        elif need.specifier.contains(version, prereleases=True):
            required.append(str(need))
    arguments = [f"--target={folder}", f"--python={baseline.python}"]
    # For a lock file, the interpreter is only a stand-in, and may have another version.
    python = baseline.tag.replace("cpython-3", "3.")
    arguments.append(f"--python-version={python}")
    with tempfile.TemporaryDirectory() as scratch:
        for option, lines in (("requirements", required), ("constraints", constraints)):
            Path(scratch, f"{option}.txt").write_text("\n".join(lines))
            arguments.append(f"--{option}={scratch}/{option}.txt")
        _uv.install(packed, arguments)
        if bounds := _undeclared_bounds(versions_in(folder), Version(python)):
            Path(scratch, "requirements.txt").write_text("\n".join([*required, *bounds]))
            try:
                _uv.install(packed, arguments)
            except YetoError as error:
                added = "".join(
                    f"Yeto added {one}, because {why}.\n" for one, why in bounds.items()
                )
                raise YetoError(error.code, added + error.what, hint=error.hint) from None
    for name, info in placeholders.items():
        if (info / _PLACEHOLDER).exists():
            shutil.rmtree(info)
        elif name in baseline.pinned:  # A URL or a wheel has brought the same version.
            raise YetoError("E_CONFLICT", f"it would replace {name}", hint=f"remove {name} from it")
    for origin in folder.glob("*.dist-info/direct_url.json"):  # A URL may hold a token.
        origin.unlink()


def _undeclared_bounds(versions: Mapping[str, str], python: Version) -> dict[str, str]:
    """What installed packages need beyond their metadata, each with its reason."""
    bounds = {}
    verifiers, renderers = (Version(versions.get(one, "0")) for one in ("verifiers", "renderers"))
    if Version("0.4") <= verifiers <= Version("0.5.2") and renderers >= Version("0.5"):
        bounds["renderers<0.5"] = f"verifiers {verifiers} cannot import a newer one"
    if python >= Version("3.14") and Version(versions.get("datasets", "4.4")) < Version("4.4"):
        bounds["datasets>=4.4"] = f"older ones fail on Python {python}"
    return bounds


def _write_placeholder(folder: Path, name: str, baseline: Baseline) -> Path:
    version = baseline.versions[name]
    info = folder / f"{name.replace('-', '_')}-{version}.dist-info"
    fields = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    fields += [f"Requires-Dist: {need}" for need in baseline.dependencies.get(name, ())]
    files = {"METADATA": "\n".join(fields) + "\n", _PLACEHOLDER: ""}
    files["RECORD"] = "".join(f"{info.name}/{file},,\n" for file in [*files, "RECORD"])
    info.mkdir()
    for file, text in files.items():
        (info / file).write_text(text, encoding="utf-8")
    return info


def _explained(error: YetoError, baseline: Baseline) -> YetoError:
    """uv reports the environment's pins as if the user had asked for them."""
    what = f"--requirements cannot be installed beside the packages of {baseline.name}"
    named = sorted(baseline.pinned.intersection(re.findall(r"([\w-]+)==", error.what)))
    if named and error.code == "E_CONFLICT":
        what += ", which pins " + ", ".join(f"{one} {baseline.versions[one]}" for one in named)
    hint = error.hint
    if named and baseline.name != "yeto":
        hint += "; --rl-backend native pins fewer packages"
    return YetoError(error.code, f"{what}:\n{error.what}", hint=hint)
