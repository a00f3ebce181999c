# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.bridge._rescued COMMAND OUTPUT RUN_ID …`: the part of a remote --output in which
orphaned islands save their work. A node uploads; the launching machine lists, downloads and
removes. The layout is in docs/guide/clouds.md, "Orphaned islands"."""

import sys
from contextlib import suppress
from importlib import import_module
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory

from yeto.errors import YetoError

_HUB_PREFIXES = ("hf://", "hub:")
# In this order, since a preemption may end the upload.
_PARTS = ("result", "state", "best", "versions")
_LAST_FILES = ("yeto_manifest.json", "complete")  # A part is whole once it has one of these.


class Bucket:
    """The objects below OUTPUT/rescued/RUN_ID."""

    def __init__(self, output: str, run_id: str) -> None:
        self.root = f"{output.rstrip('/')}/rescued/{run_id}"
        self._store = import_module("yeto.bridge.store")

    def names(self) -> list[str]:
        return [one["name"] for one in self._store.list_below(self.root)["objects"]]

    def change(self, added: dict[str, Path], removed: list[str]) -> None:
        for name, path in added.items():
            self._store.write(self.root, name, path)
        for name in removed:
            self._store.delete(self.root, name)

    def download(self, name: str, path: Path) -> None:
        self._store.download(self.root, name, path, sys.maxsize)

    def remove(self) -> None:
        self.change({}, self.names())


class HubBranch:
    """A branch of its own, so that the history of the delivered result stays free of rescues."""

    def __init__(self, output: str, run_id: str) -> None:
        self._id = output.partition(":")[2].lstrip("/").partition("@")[0]
        self._branch = f"rescued-{run_id}"
        self.root = f"hf://{self._id}@{self._branch}"
        self._hub = import_module("yeto.bridge.hub")
        self._api = self._hub.HfApi()

    def create(self, public: bool) -> bool:
        """Returns whether the repository is private; it may have existed before."""
        is_private: bool = self._hub.open_repository(self._id, public)
        with self._hub.hub_errors(self._id, "repository"):
            self._api.create_branch(self._id, branch=self._branch, exist_ok=True)
        return is_private

    def names(self) -> list[str]:
        missing = self._hub.errors.RepositoryNotFoundError, self._hub.errors.RevisionNotFoundError
        with self._hub.hub_errors(self._id, "repository"), suppress(*missing):
            return list(self._api.list_repo_files(self._id, revision=self._branch))
        return []

    def change(self, added: dict[str, Path], removed: list[str]) -> None:
        operations = [self._hub.CommitOperationAdd(name, path) for name, path in added.items()]
        operations += map(self._hub.CommitOperationDelete, removed)
        if operations:
            with self._hub.hub_errors(self._id, "repository"):
                self._api.create_commit(
                    self._id, operations, commit_message="Rescue by yeto", revision=self._branch
                )

    def download(self, name: str, path: Path) -> None:
        with (
            TemporaryDirectory(dir=path.parent) as scratch,
            self._hub.hub_errors(name, "repository"),
        ):
            got = self._api.hf_hub_download(
                self._id, name, revision=self._branch, local_dir=scratch
            )
            Path(got).rename(path)

    def remove(self) -> None:
        if self.names():
            with self._hub.hub_errors(self._id, "repository"):
                self._api.delete_branch(self._id, branch=self._branch)


def upload(place: Bucket | HubBranch, rescue: Path, public: bool) -> None:
    """Uploads the folder island-N-step-S, and only then removes the island's earlier rescues."""
    parts = list(_PARTS)
    if isinstance(place, HubBranch) and not place.create(public):
        parts.remove("state")  # The user has chosen to publish a model, and not its training state.
    for part in parts:
        files = [path for path in (rescue / part).rglob("*") if path.is_file()]
        files.sort(key=lambda path: path.name in _LAST_FILES)
        place.change({path.relative_to(rescue.parent).as_posix(): path for path in files}, [])
    if (rescue / "result").exists():
        island = rescue.name.partition("step-")[0]
        own = [name for name in place.names() if name.startswith(island)]
        place.change({}, [name for name in own if not name.startswith(f"{rescue.name}/")])


def download(place: Bucket | HubBranch, folder: str, to: Path) -> None:
    for name in map(PurePosixPath, place.names()):
        if name.is_relative_to(folder) and ".." not in name.parts:
            path = to / name.relative_to(folder)
            path.parent.mkdir(parents=True, exist_ok=True)
            place.download(str(name), path)


def main(command: str, output: str, run_id: str, *more: str) -> None:
    is_hub = output.startswith(_HUB_PREFIXES)
    place = HubBranch(output, run_id) if is_hub else Bucket(output, run_id)
    match command:
        case "upload":
            upload(place, Path(more[0]), public=more[1] == "public")
        case "list":
            print(place.root, *place.names(), sep="\n")
        case "download":
            download(place, more[0], Path(more[1]))
        case "remove":
            place.remove()
        case _:
            raise YetoError("E_USAGE", f"there is no command {command}")


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except YetoError as error:
        sys.exit(error.what)
