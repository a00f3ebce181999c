# SPDX-License-Identifier: Apache-2.0
"""What the learner contributes to yeto_manifest.json, which src/yeto/artifact writes."""

from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path
from typing import Any

from yeto import _core, version
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.evaluation.row_scores import HeldoutScores
from yeto.learner.options import FLAGS, Options
from yeto.learner.private_text import keep_text
from yeto.migrate.kept import RECIPE_MARK
from yeto.text.tokenizer import file_digest, listing_digest


def trained_by(options: Options) -> dict[str, Any]:
    """The flags whose role in the flag table says that they describe what was trained."""
    # A recipe without `prompt_format` would count as one with plain-text prompts.
    values = asdict(options) | {"prompt_format": "auto"} | options.recipe
    flags = [flag for flag in FLAGS if options.records(flag)]
    names = [flag.name for flag in flags if flag.role in ("recipe", "contract")]
    return {name: values[name] for name in names if name in values} | RECIPE_MARK


def library_versions() -> dict[str, str]:
    """The versions of those training libraries that are installed."""
    names = ("torch", "transformers", "tokenizers")
    return {name: found for name in names if (found := version(name))}


@dataclass(frozen=True)
class RlProvenance:
    """The manifest's `rl` object, which only the result of an RL run has. None is unknown."""

    algorithm: str
    spec_sha256: str
    rewards: list[str]  # The values of --reward-function, and that of --rl-env.
    code_sha256: str | None  # Of the user's packed code.
    rounds: int | None
    heldout_reward: float | None  # The mean on the held-out prompts, with the delivered weights.


@dataclass(frozen=True)
class Provenance:
    """What the manifest says beyond the adapter's own bytes. None is unknown."""

    base: BaseFolder
    tokenizer: Any
    base_sha256: str
    template_sha256: str | None
    cache_sha256: str
    data: list[dict[str, Any]]  # the sources of the rows
    global_step: int | None
    run_tokens: int | None
    run_targets: int | None
    score: tuple[float, int] | None
    trained: bool  # some step had a rate above zero, here or on another island
    rl: RlProvenance | None = None
    heldout: HeldoutScores | None = None


@dataclass(frozen=True)
class Contents:
    """What the manifest says about the trained tensors."""

    targets: list[str]  # the layers that have an adapter
    tensors: int
    values: int
    tied_head: bool


@dataclass(frozen=True)
class _Setup:
    """What the manifest says about the run and the installation."""

    recipe: dict[str, Any]
    run_id: str | None
    run_dir: str | None
    base_id: str
    base_path: str | None  # A digest.
    weights_sha256: str | None
    text_sha256: str | None
    tokenizer_sha256: str
    source_sha256: str
    libraries: dict[str, str]
    rl: dict[str, Any] | None
    heldout: dict[str, Any] | None


def seal(folder: Path, options: Options, provenance: Provenance, contents: Contents) -> None:
    """Checks the weights and writes the manifest. Raises YetoError (E_DAMAGED, E_IO)."""
    base = provenance.base
    recipe = trained_by(options)
    if (origin := getattr(base, "origin", None)) and origin.path != base.path:
        recipe["parent_tokenizer"] = True
    parts = getattr(base, "digest_parts", {})  # A diffusion pipeline has none.
    weights_sha256, text_sha256 = parts.get(provenance.base_sha256, (None, None))
    setup = _Setup(
        recipe=recipe,
        run_id=options.run_id or None,
        run_dir=options.run_dir,
        base_id=base.name,
        base_path=keep_text(base.place) if base.public_name.startswith("./") else None,
        weights_sha256=weights_sha256,
        text_sha256=text_sha256,
        tokenizer_sha256=base.tokenizer_digest(),
        source_sha256=_source_digest(),
        libraries=library_versions(),
        rl=None if provenance.rl is None else asdict(provenance.rl),
        heldout=None if provenance.heldout is None else asdict(provenance.heldout),
    )
    try:
        _core.seal_trained(str(folder), setup, provenance, contents)
    except _core.ArtifactError as error:
        what = str(error).splitlines()[0].partition(": ")[2]
        code = "E_DAMAGED" if error.code == "E_DAMAGED" else "E_IO"
        hint = "the run's checkpoint holds the same weights; use yeto export"
        raise YetoError(code, what, str(folder), hint) from error


@cache
def _source_digest() -> str:
    """Content of this package's Python files."""
    root = Path(__file__).resolve().parent.parent
    files = root.rglob("*.py")
    return listing_digest({path.relative_to(root).as_posix(): file_digest(path) for path in files})
