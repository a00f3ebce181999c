# SPDX-License-Identifier: Apache-2.0
"""The packages of an environment before --requirements is added, and which of them may change."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from importlib import metadata

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from yeto.environments import PACKAGES
from yeto.environments.build import Lock
from yeto.environments.interpreter import base_python, inspect
from yeto.node_install import CUDA_13

ALL_EXTRAS = ("rl", "object-store", "cuda", "megatron", "ascend")  # Of any RL island.
_FRAMEWORKS = [
    pin.partition("==")[0] for one in PACKAGES.values() if one.trains for pin in one.pins
]
# Nodes install exact versions of these. The others may have any version that Yeto supports.
_PINNED = ("yeto", "torch", "transformers", "tokenizers", *_FRAMEWORKS)


@dataclass(frozen=True)
class Baseline:
    """All keys are canonical names of distributions."""

    name: str  # "yeto", or a framework.
    python: str
    tag: str
    versions: dict[str, str]
    pinned: frozenset[str]
    dependencies: dict[str, list[Requirement]] = field(default_factory=dict)
    needs: tuple[Requirement, ...] = ()  # They must still hold afterwards.

    def modules(self) -> set[str]:
        """The top-level modules. One that is not installed here is guessed from its package."""
        names = {*self.versions, *(canonicalize_name(need.name) for need in self.needs)}
        found = {name.replace("-", "_") for name in names} | {"yeto", self.name}
        for module, owners in metadata.packages_distributions().items():
            if names.intersection(map(canonicalize_name, filter(None, owners))):
                found.add(module)
        return found


def of_yeto(extras: Iterable[str] = ALL_EXTRAS) -> Baseline:
    """What these extras have installed here, without whatever else this environment has."""
    whole = of_interpreter("yeto", base_python())
    pending = [("yeto", extra) for extra in extras]
    needs = [Requirement(name) for name in _FRAMEWORKS if name in whole.versions]
    pending += [(need.name, "") for need in needs]
    seen = set()
    while pending:
        name, extra = pending.pop()
        if (name, extra) in seen:
            continue
        seen.add((name, extra))
        for need in whole.dependencies.get(name, ()):
            if need.marker is None or need.marker.evaluate({"extra": extra}):
                pending += [(canonicalize_name(need.name), one) for one in ("", *need.extras)]
                if name == "yeto" and need.name != "yeto":
                    needs.append(Requirement(f"{need.name}{need.specifier}"))
    versions = {name: whole.versions[name] for name, _ in seen if name in whole.versions}
    pinned = frozenset(versions).intersection(_PINNED)
    return replace(whole, versions=versions, pinned=pinned, needs=tuple(needs))


def of_new_node(extras: Iterable[str]) -> Baseline:
    """Yeto's environment on a machine that installs these extras."""
    here = of_yeto(extras)
    if not any(need.name == "torch" for need in here.needs):
        return here
    versions = here.versions | {"torch": CUDA_13.version}
    return replace(here, versions=versions, pinned=here.pinned | {"torch"})


def of_interpreter(name: str, python: str) -> Baseline:
    """All that an interpreter has, pinned."""
    found = inspect(python, name)
    versions: dict[str, str] = {}
    declared: dict[str, list[str]] = {}
    for distribution in metadata.distributions(path=list(found.search_path)):
        fields = distribution.metadata
        key = canonicalize_name(fields.get_all("Name", [""])[0])
        if key and key not in versions:
            with suppress(InvalidVersion):
                versions[key] = str(Version(fields.get_all("Version", [""])[0]))
                declared[key] = fields.get_all("Requires-Dist", [])
    dependencies = {key: _valid_dependencies(lines, versions) for key, lines in declared.items()}
    return Baseline(name, python, found.tag, versions, frozenset(versions), dependencies)


def of_lock(lock: Lock) -> Baseline:
    """What an environment will have that is not installed here."""
    versions: dict[str, str] = {}
    for line in lock.path.read_text().splitlines():
        if line[:1].isalnum():
            pin = Requirement(line.partition("--hash")[0].removesuffix("\\"))
            versions[canonicalize_name(pin.name)] = str(pin.specifier).removeprefix("==")
    return Baseline(lock.name, base_python(), lock.tag, versions, frozenset(versions))


def _valid_dependencies(lines: Iterable[str], versions: dict[str, str]) -> list[Requirement]:
    """Leaves out what the environment violates already, as verl's does on purpose."""
    valid = []
    for line in lines:
        with suppress(InvalidRequirement):
            need = Requirement(line)
            if version := versions.get(canonicalize_name(need.name)):
                holds = need.specifier.contains(version, prereleases=True)
            else:
                holds = False
            if not need.url and (holds or "extra" in str(need.marker)):
                valid.append(need)
    return valid
