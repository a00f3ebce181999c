# SPDX-License-Identifier: Apache-2.0
"""A model's tokenizer from its files alone: no framework is imported and no weight is read."""

import hashlib
import json
import os
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from yeto._model_config import describe
from yeto._shared_answers import once_per_file
from yeto.errors import YetoError, first_line
from yeto.json_text import parse_json

HASHED_AT_ONCE = 8  # Files. One thread hashes more slowly than an SSD reads.
# What the digest of a tokenizer covers.
FILES = (
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "vocab.json",
    "merges.txt",
    "tokenizer.model",
    "spiece.model",
    "chat_template.jinja",
    "chat_template.json",
)
CONFIGS = ("config.json", "generation_config.json")
PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json")
# Templates other than the default one, each in NAME.jinja.
TEMPLATE_FOLDER = "additional_chat_templates"
_NAMES = ("bos", "eos", "unk", "sep", "pad", "cls", "mask")


@dataclass(frozen=True)
class TextTokenizer:
    """A tokenizer of the `tokenizers` library with what its other files say."""

    backend: Any
    named: dict[str, str]  # bos_token, eos_token, …: variables of the chat template
    template: str | None
    end_ids: frozenset[int]  # what ends a text for the model
    end_id: int | None  # what closes a plain text
    begin_id: int | None  # what stands in front of a text, None if nothing does
    place: str = ""
    digest: str = ""
    tool_template: str | None = None  # The template named tool_use.

    @property
    def vocabulary(self) -> int:
        """One more than the highest id."""
        added = self.backend.get_added_tokens_decoder()
        return max(self.backend.get_vocab_size(with_added_tokens=False), *added, -1, -1) + 1

    def added_tokens(self) -> dict[int, str]:
        return {i: token.content for i, token in self.backend.get_added_tokens_decoder().items()}

    def text_of(self, token_id: int) -> str:
        """A token as it stands in a text."""
        return self.added_tokens().get(token_id) or self.backend.decode(
            [token_id], skip_special_tokens=False
        )


def context_length(config: dict[str, Any]) -> int | None:
    """The positions that a model's config.json allows, if it says so."""
    return describe(config).extended_positions or None


def open_tokenizer(model: str) -> TextTokenizer:
    """The tokenizer of a folder or a hub id. Raises YetoError (E_MODEL)."""
    folder = Path(os.path.expanduser(model))
    if not folder.is_dir():
        folder = _fetch(model)
    config = optional_json(folder / "tokenizer_config.json")
    if not (folder / "tokenizer.json").is_file():
        return _converted(folder)
    from tokenizers import Tokenizer

    try:
        backend = Tokenizer.from_file(str(folder / "tokenizer.json"))
    except Exception as error:  # the library raises plain Exception
        raise load_error(folder, error) from error
    _add_missing(backend, config)
    named = _named({**optional_json(folder / "special_tokens_map.json"), **config})
    ends = _end_ids(folder, backend)
    end_id = backend.token_to_id(named["eos_token"]) if "eos_token" in named else None
    if end_id is None and ends:  # older models name it in their configuration only
        end_id = ends[0]
        named["eos_token"] = str(backend.id_to_token(end_id))
    templates = _templates(folder, config)
    return _finish(
        TextTokenizer(
            backend,
            named,
            templates.get("default"),
            frozenset([*ends, *([end_id] if end_id is not None else [])]),
            end_id,
            _begin_id(backend, named.get("bos_token"), config.get("add_bos_token")),
            str(folder),
            tree_digest(folder, [name for name in FILES if (folder / name).is_file()]),
            templates.get("tool_use"),
        )
    )


def adopt(tokenizer: Any, end_ids: frozenset[int] = frozenset(), place: str = "") -> TextTokenizer:
    """The same from a fast tokenizer of Transformers, which stays as it is."""
    from tokenizers import Tokenizer

    backend = Tokenizer.from_str(tokenizer.backend_tokenizer.to_str())
    named = {k: str(v) for k, v in tokenizer.special_tokens_map.items() if isinstance(v, str)}
    own = frozenset([] if tokenizer.eos_token_id is None else [tokenizer.eos_token_id])
    templates = _by_name(tokenizer.chat_template)
    return _finish(
        TextTokenizer(
            backend,
            named,
            templates.get("default"),
            end_ids | own,
            tokenizer.eos_token_id,
            _begin_id(backend, tokenizer.bos_token, None),
            place or str(tokenizer.name_or_path),
            tool_template=templates.get("tool_use"),
        )
    )


def cut_as_in_file(backend: Any, path: Path) -> None:
    """Gives a tokenizer the rules of its tokenizer.json.

    Transformers 5 builds those of some models anew, by their class, and then cuts numbers and words
    otherwise than the model learned."""
    from tokenizers import Tokenizer

    rules = json.loads(path.read_text(encoding="utf-8"))
    rules["model"] = {"type": "BPE", "vocab": {}, "merges": []}  # the vocabulary is right
    rules.update(added_tokens=[], post_processor=None, truncation=None, padding=None)
    own = Tokenizer.from_str(json.dumps(rules))
    for part in ("normalizer", "pre_tokenizer", "decoder"):
        setattr(backend, part, getattr(own, part))


def file_digest(path: Path) -> tuple[int, str]:
    """(bytes, SHA-256 hex) of a file."""
    digest = hashlib.sha256()
    size = 0
    with open(path, "rb") as handle:
        while block := handle.read(1 << 22):
            digest.update(block)
            size += len(block)
    return size, digest.hexdigest()


def tree_digest(folder: Path, names: list[str]) -> str:
    """SHA-256 of the lines `<sha256> <bytes> <relative path>`, sorted by path."""
    return listing_digest(file_digests(folder, names))


def file_digests(folder: Path, names: Iterable[str]) -> dict[str, tuple[int, str]]:
    with ThreadPoolExecutor(HASHED_AT_ONCE) as pool:
        jobs = {name: pool.submit(once_per_file, folder / name, file_digest) for name in names}
    return {name: job.result() for name, job in jobs.items()}


def listing_digest(files: dict[str, tuple[int, str]]) -> str:
    """`tree_digest` of files that have been read already."""
    outer = hashlib.sha256()
    for name in sorted(files, key=lambda n: n.encode()):
        size, digest = files[name]
        outer.update(f"{digest} {size} {name}\n".encode())
    return outer.hexdigest()


def _fetch(model: str) -> Path:
    if model.startswith(("/", "./", "../", "~")) or model.count("/") != 1 or Path(model).exists():
        raise YetoError(
            "E_MODEL",
            f"the model folder {model} does not exist",
            "--model",
            "pass a local folder, or a Hub id of the form org/name",
        )
    from yeto.bridge import hub

    try:
        patterns = [*FILES, *CONFIGS, *PROCESSOR_FILES, f"{TEMPLATE_FOLDER}/*.jinja"]
        return hub.download_model(model, None, patterns, weights=False)
    except YetoError as error:
        raise YetoError(
            error.code if error.code == "E_UNREACHABLE" and not hub.is_offline() else "E_MODEL",
            f"the tokenizer of {model} is not in the local cache and cannot be fetched",
            first_line(error),
            "check the id and the network, or give a local folder; HF_HUB_OFFLINE=1 uses "
            "only what is cached",
        ) from error


def _converted(folder: Path) -> TextTokenizer:
    """Without a tokenizer.json, Transformers can often make one from the older files."""
    try:
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
        tokenizer.backend_tokenizer.to_str()
    except Exception as error:  # the library raises many kinds
        raise load_error(folder, error) from error
    found = adopt(tokenizer, frozenset(_end_ids(folder, tokenizer.backend_tokenizer)), str(folder))
    names = [name for name in FILES if (folder / name).is_file()]
    return TextTokenizer(**{**vars(found), "digest": tree_digest(folder, names)})


def _finish(tokenizer: TextTokenizer) -> TextTokenizer:
    """Rows are never cut or padded here, and offsets cover every character."""
    from tokenizers.processors import ByteLevel

    tokenizer.backend.no_truncation()
    tokenizer.backend.no_padding()
    tokenizer.backend.post_processor = ByteLevel(trim_offsets=False)
    return tokenizer


def load_error(folder: Path, error: Exception) -> YetoError:
    return YetoError(
        "E_MODEL",
        f"the tokenizer cannot be loaded: {first_line(error)}",
        str(folder),
        "the folder needs tokenizer.json and tokenizer_config.json",
    )


def _add_missing(backend: Any, config: dict[str, Any]) -> None:
    """Some models name added tokens beside their tokenizer.json only."""
    from tokenizers import AddedToken

    for entry in (config.get("added_tokens_decoder") or {}).values():
        if backend.token_to_id(entry["content"]) is None:
            flags = {k: v for k, v in entry.items() if k != "content" and isinstance(v, bool)}
            token = AddedToken(entry["content"], **flags)
            backend.add_special_tokens([token]) if token.special else backend.add_tokens([token])


def _begin_id(backend: Any, bos: str | None, wanted: bool | None) -> int | None:
    """The id the tokenizer itself puts in front of a text, or None if it puts none."""
    begin = backend.token_to_id(bos) if bos else None
    if begin is None or wanted is False:
        return None
    return begin if wanted or backend.encode("a").ids[:1] == [begin] else None


def _end_ids(folder: Path, backend: Any) -> list[int]:
    """The end tokens that the generation config and the config name."""
    found: list[int] = []
    for name in reversed(CONFIGS):
        ids = optional_json(folder / name).get("eos_token_id")
        found += [i for i in (ids if isinstance(ids, list) else [ids]) if isinstance(i, int)]
    return [i for i in dict.fromkeys(found) if backend.id_to_token(i) is not None]


def _templates(folder: Path, config: dict[str, Any]) -> dict[str, str]:
    """The chat templates by name. Files replace what the configuration has."""
    files = {path.stem: path for path in (folder / TEMPLATE_FOLDER).glob("*.jinja")}
    found = {name: path.read_text(encoding="utf-8") for name, path in files.items()}
    if (path := folder / "chat_template.jinja").is_file():
        return found | {"default": path.read_text(encoding="utf-8")}
    stored = config.get("chat_template") or optional_json(folder / "chat_template.json").get(
        "chat_template"
    )
    return _by_name(stored) | found


def _by_name(stored: Any) -> dict[str, str]:
    """`stored` is one template, a list of named ones, a mapping from names, or None."""
    if isinstance(stored, list):
        return {entry["name"]: entry["template"] for entry in stored}
    return {"default": stored} if isinstance(stored, str) else dict(stored or {})


def optional_json(path: Path) -> dict[str, Any]:
    """The object in a file of a model folder; empty if there is no such file."""
    try:
        value = parse_json(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise YetoError("E_MODEL", f"{path.name} cannot be read: {error}", str(path)) from error
    if not isinstance(value, dict):
        raise YetoError("E_MODEL", f"{path.name} is not a JSON object", str(path))
    return value


def _named(config: dict[str, Any]) -> dict[str, str]:
    """The special tokens that have a name, as templates see them."""
    found = {}
    for name in (f"{short}_token" for short in _NAMES):
        token = config.get(name)
        text = token.get("content") if isinstance(token, dict) else token
        if text:
            found[name] = text
    return found
