# SPDX-License-Identifier: Apache-2.0
"""A result, its base model, and the tokenizer and flags that it was trained with."""

import io
import shlex
from collections import Counter
from contextlib import AbstractContextManager, nullcontext, redirect_stderr
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from yeto.errors import YetoError
from yeto.inference.request import Request, say
from yeto.learner.base import BaseFolder, open_base
from yeto.learner.options import Options, parse
from yeto.learner.private_text import kept_folder, kept_text
from yeto.migrate.kept import kept_options
from yeto.migrate.results import base_in_record
from yeto.text.chat_model import trained_prompt_format
from yeto.text.tokenizer import file_digests, optional_json

_MANIFEST = "yeto_manifest.json"
# None of these may name code or a file, because a manifest can come from anyone.
_INHERITED = """template_arg reasoning train_on train_reasoning train_tool_calls val_seed
    allow_special_tokens image_max_tokens image_max_pixels rl_prompt_format rollout_stop
    conventions special_token prompt_format""".split()


@dataclass(frozen=True)
class Result:
    """A PEFT adapter or a Transformers model, with or without a manifest."""

    folder: Path

    @cached_property
    def manifest(self) -> dict[str, Any]:
        return optional_json(self.folder / _MANIFEST)

    @cached_property
    def adapter(self) -> dict[str, Any]:
        """PEFT's config; empty for a model."""
        return optional_json(self.folder / "adapter_config.json")

    @property
    def recipe(self) -> dict[str, Any]:
        return self.manifest.get("recipe") or {}

    @property
    def prompt_format(self) -> str | None:
        return trained_prompt_format(self.manifest)

    @property
    def has_templated_strings(self) -> bool:
        """Whether all its rows were a prompt and a completion, in the chat template."""
        formats = {source.get("format") for source in self.manifest.get("data") or ()}
        return formats == {"prompt-completion"} and self.prompt_format == "chat"

    def teacher(self, client: str) -> str | None:
        """The model that wrote most of its rows from this client's logs."""
        rows: Counter[str] = Counter()
        for source in self.manifest.get("data") or ():
            rows.update(source.get("teachers") or {})
        names = (name.partition("/") for name, _ in rows.most_common())
        return next((model for own, _, model in names if own == client), None)

    @property
    def inherited(self) -> dict[str, Any]:
        """Its recipe, with the form that string prompts get by default."""
        kept = kept_options(self.recipe).get("prompt_format")
        form = self.prompt_format or kept or self.recipe.get("prompt_format")
        # The instruction of rows is public, and that of RL's prompts is only in the recipe.
        texts = (one.get("system_prompt") for one in self.manifest.get("data") or ())
        system = next(texts, None) or self.recipe.get("system_prompt")
        return self.recipe | {"prompt_format": form, "system_prompt": system}

    def base(self, given: str, code: bool, fetch_weights: bool = True) -> BaseFolder | None:
        """None for a model whose base is not known. It is downloaded if necessary."""
        name, revision = (given, None) if given else self._recorded_base()
        if not (name or self.adapter):
            return None
        try:
            if not name:
                raise YetoError("E_MODEL", "the adapter does not name one")
            revision = None if Path(name).is_dir() else revision
            with nullcontext() if Path(name).is_dir() else _without_progress_bars():
                base = open_base(name, fetch_weights=False, code=code, revision=revision)
            if fetch_weights and not base.weight_files:
                base = open_base(name, fetch_weights=True, code=code, revision=base.revision)
            # The base of an adapter is checked when the adapter is applied.
            if not (given or self.adapter) and base.source == "local":
                digests = (replace(base, code=one).digest() for one in (code, not code))
                recorded = self.manifest["base"]["tree_sha256"]
                if recorded not in digests and not _is_repaired_copy(base, recorded):
                    raise YetoError("E_MODEL", "its files have changed since the run", name)
            return base
        except YetoError as error:
            hint = "name the base with --base, as a directory or a Hub ID"
            where = str(self.folder) if error.where in ("", "--model") else error.where
            raise YetoError(error.code, f"base model: {error.what}", where, hint) from None

    def _recorded_base(self) -> tuple[str, str | None]:
        base, run = self.manifest.get("base") or {}, self.manifest.get("run") or {}
        if base.get("source") == "hub":
            return base["id"], base.get("revision")
        if folder := kept_folder(base.get("path")):
            return folder, None
        if self.adapter:
            return self.adapter.get("base_model_name_or_path") or "", self.adapter.get("revision")
        return base_in_record(run), None


def _without_progress_bars() -> AbstractContextManager[object]:
    """The Hub's client shows them also for files that it has already."""
    from huggingface_hub.utils.tqdm import disable_progress_bars

    return disable_progress_bars()


def _is_repaired_copy(base: BaseFolder, digest: str) -> bool:
    """Whether `yeto merge` wrote these weights as a copy of the model with that digest."""
    manifest = optional_json(base.path / _MANIFEST)
    if digest not in (manifest.get("merge") or {}).get("same_model_as", ()):
        return False
    listed = manifest.get("files") or {}
    found = file_digests(base.path, base.weight_files)
    return all(listed.get(name, {}).get("sha256") == sha256 for name, (_, sha256) in found.items())


def learner_options(request: Request, recipe: dict[str, Any]) -> Options:
    """For the readers, rewards and engines: the given flags, and else those of training."""

    def key(word: str) -> list[str]:
        if word.startswith("--image-max-"):  # Either limit replaces both.
            return ["--image-max"]
        return word.split("=")[: 2 if word.startswith(("--template-arg", "--special-token")) else 1]

    words = []
    for name in filter(recipe.get, _INHERITED):
        flag, value = "--" + name.replace("_", "-"), recipe[name]
        values = value if isinstance(value, list) else [value]
        words += [flag if one is True else f"{flag}={one}" for one in values]
    words = [word for word in words if key(word) not in map(key, request.learner_flags)]
    if ["--system-prompt"] not in map(key, request.learner_flags) and request.system is None:
        words += _system_prompt_flag(recipe, is_needed=bool(request.data))
    words += [f"--data={source}" for source in (request.data or "unused").split("\n")]
    words += [
        f"--model={request.result or 'unused'}",
        "--training-mode=rl",
        "--check",
        "--overlong=drop",
    ]
    words += [f"--device={request.device}", f"--rollout-engine={request.engine}"]
    with redirect_stderr(io.StringIO()):  # The executable has warned about the given flags.
        return parse([*words, *request.learner_flags])


def _system_prompt_flag(recipe: dict[str, Any], is_needed: bool) -> list[str]:
    if not (recorded := recipe.get("system_prompt")):
        return []
    if (text := kept_text(str(recorded))) is None:
        what = "the result was trained with a system prompt, and records only its digest"
        if is_needed:
            raise YetoError("E_USAGE", what, hint="pass the text with --system-prompt")
        say(f"warning: {what}, so it is asked without it")
        return []
    return [f"--system-prompt={text}"]


def open_result(name: str) -> Result:
    """`name` is a folder that src/yeto/fleet/ops/results/find_result.h has found."""
    result = Result(Path(name).absolute())
    kind, path = result.manifest.get("kind") or "", shlex.quote(str(result.folder))
    if kind.startswith("diffusion") or (result.folder / "model_index.json").exists():
        hint = f"yeto diffusion sample --adapter {path if kind else 'DIR'} --prompt TEXT --out DIR"
        raise YetoError("E_MODEL", f"{name} belongs to a diffusion model", hint=hint)
    if kind == "mlx-lora":
        hint = "use the PEFT adapter that it was converted from"
        raise YetoError("E_MODEL", f"{name} is in the format of mlx-lm", hint=hint)
    return result
