# SPDX-License-Identifier: Apache-2.0
"""Token caches, and the plan of what is trained."""

from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

PROMPTS_SAMPLED: int

class ChatModel(Protocol):
    """As in data/rows/recipe.h."""

    @property
    def refusal(self) -> str: ...
    @property
    def markers(self) -> Sequence[str]: ...

class DataError(RuntimeError):
    """The data cannot be used. Its text begins with `error[CODE]` and says what to do."""

    code: str
    exit_code: int
    what: str
    where: str
    hint: str

class RequestApi(Enum):
    RESPONSES = 0
    MESSAGES = 1

class DeclaredTool:
    name: str  # That the model calls.
    json: str  # An element of a row's `tools`.
    namespace: str  # The client's, or empty.
    own_name: str  # The name in that namespace.
    call_type: str  # Of its calls in the Responses API.

class ChatRequest:
    messages: str  # A JSON list, as in a row.
    tools: list[DeclaredTool]
    vendor_tools: list[str]  # The types of the tools that are left out.
    has_media: bool  # Each is a placeholder in `messages`.

def read_request(api: RequestApi, body: str, /) -> ChatRequest:
    """Reads a request as `yeto codex-traces` reads a log. Raises ValueError if it is invalid."""

class FileBytes:
    """The decompressed bytes of a text file, with the limits that JSON files have.

    The extension of `name` says how the file is compressed. Raises `DataError`."""

    def __init__(self, path: bytes, name: str, row_bytes_max: int) -> None: ...
    def read(self, size: int) -> bytes:
        """Up to `size` bytes; none only at the end of the file."""

    def mark_row(self) -> None:
        """Says that the bytes so far held a row. A long stretch without one is refused."""

    @property
    def taken(self) -> int:
        """The bytes of the file itself that were used so far."""

def build(recipe: Mapping[str, Any]) -> str:
    """The path of the token cache for these flags, made now or found.

    Names are those of `yeto data build`, with - or _; flags that may repeat take a list, None is as
    if left out. Prints progress on stderr and lets other threads run. Raises `DataError` where the
    data would be refused.
    """

def summary(recipe: Mapping[str, Any], publish: bool = True, keys: list[int] | None = None) -> str:
    """As build(); what `yeto data stats -o json` says about it, with the path as `cache`.
    That cache is the one for the length in `at_seq_len`. Without `publish` a --cache-store is
    only read. With `keys`, which are sorted, it has only the rows with these held-out keys."""

class TokenCacheWriter:
    """Makes a token cache; `yeto data build` does it for rows of text."""

    @staticmethod
    def create(path: str, vocabulary: int, begin_id: int | None = None) -> TokenCacheWriter: ...
    def add(
        self,
        ids: Sequence[int],
        spans: Sequence[tuple[int, int, float]],
        *,
        source: int = 0,
        row: int = 0,
        validation: bool = False,
        completion: bool = False,
    ) -> None:
        """Rows of a source follow each other. Raises `DataError` for what the format forbids."""
    def publish(self, meta: str = "{}") -> bool:
        """The cache stands under its name; False: there was one, and it stays. Ends the writer."""

class TokenCache:
    """Rows as a model reads them (docs/formats/token_cache.md), checked and mapped into memory."""

    def __init__(self, path: str) -> None: ...
    @property
    def rows(self) -> int: ...
    @property
    def tokens(self) -> int: ...
    @property
    def targets(self) -> int: ...
    @property
    def longest(self) -> int: ...
    @property
    def vocabulary(self) -> int: ...
    @property
    def key(self) -> str:
        """What the content was made from, in hex."""
    @property
    def digest(self) -> str:
        """Equal for equal content, in hex."""
    @property
    def meta(self) -> str:
        """JSON."""
    def row(self, index: int) -> tuple[NDArray[np.int32], list[tuple[int, int, float]]]:
        """Its ids, and the spans (begin, end, weight) that are trained."""
    def is_rejected(self, index: int) -> bool:
        """Whether it is the worse answer of a pair, or is labelled bad."""
    def row_images(self, row: int) -> list[tuple[str, tuple[int, int]]]:
        """For each of its images, the file's SHA-256 in hex, and the upright width and height."""
    def image_file(self, row: int, number: int) -> bytes: ...
    def place(self, index: int) -> str:
        """FILE:ROW."""

class Bin:
    """One sequence of whole samples. Its arrays are made at the first look, by any thread."""

    @property
    def rows(self) -> list[int]:
        """Rows of the cache, in the order of the sequence. A pair has two, the chosen first."""
    @property
    def positions(self) -> list[tuple[int, int]]:
        """Of each sample: its epoch, and its position in that epoch's shuffled examples."""
    @property
    def tokens(self) -> int: ...
    @property
    def targets(self) -> int: ...
    @property
    def weight_sum(self) -> float: ...
    @property
    def ids(self) -> NDArray[np.int32]: ...
    @property
    def weights(self) -> NDArray[np.float32]:
        """Of the prediction of each token from those before it; 0 for a sample's first."""
    @property
    def position_ids(self) -> NDArray[np.int32]:
        """From 0 in every sample."""
    @property
    def cu_seqlens(self) -> NDArray[np.int32]:
        """Where samples begin, and the end."""

class Plan:
    """The order of the examples, which is the same everywhere for equal arguments."""

    def __init__(
        self,
        cache: TokenCache,
        *,
        seed: int,
        seq_len: int,
        overlong: str = "drop",
        batch: int = 1,
        weights: Sequence[float] = (),
        repeats: Sequence[int] = (),
        epoch_rows: int = 0,
        validation: bool = False,
        source: int | None = None,
        strict: bool = False,
    ) -> None:
        """Applies the length policy and prepares the order. Raises `DataError`.

        `overlong` is a value of that flag. Each `batch` consecutive positions get similar lengths.
        Per source `weights` are shares of the samples drawn, `epoch_rows` of them an epoch; or
        `repeats` its visits per epoch. `validation`: the held-out rows instead of the others;
        `source`: only one. `strict` refuses data of which a row has to leave.
        """
    @property
    def tokens(self) -> int:
        """Of the first epoch."""
    @property
    def rows(self) -> int:
        """Positions of an epoch, over all islands."""
    @property
    def sources(self) -> list[int]:
        """How many samples each source of the cache has here."""
    @property
    def lengths(self) -> dict[str, Any]:
        """What the length policy did.

        {"rows", "tokens", "targets", "p50", "p90", "p99", "longest", "above": rows over the limit,
        "samples", "sample_tokens", "sample_targets": what is left, "lost": {rule: (rows, [the first
        20 as FILE:ROW])}} with the rules too-long, answer-too-long, prompt-too-long, no-target
        and equal-answers.
        """
    def at(self, positions: Sequence[int]) -> list[Bin]:
        """The example at each of these positions, which count through all epochs."""
    def packed(self, lookahead: int = 64) -> list[Bin]:
        """The first epoch in packed sequences of `seq_len` tokens."""
    @staticmethod
    def regroup(bins: Sequence[Bin], capacity: int, packing: bool, multiple: int) -> list[Bin]:
        """The same examples in other sequences; see data/plan/plan.h."""

def read_table(path: bytes, known: list[str]) -> tuple[list[tuple[int, str, str]], list[str]]:
    """Each row's number, JSON and problem, and notes about the file. Raises `DataError`."""

def choose_split(
    names: list[str], split: str, where: str, media: bool, held_out: bool = False
) -> tuple[str, list[str], list[str], list[str]]:
    """The members of `Split` in data/rows/splits.h. Raises `DataError`."""

def doubtful_splits(chosen: list[str], left_out: list[str]) -> list[str]: ...
def read_prompts(recipe: dict[str, Any], fd: int, has_agent: bool = False) -> dict[str, Any]:
    """Copies the rows of an RL run into the file `fd`; see data/build/prompt_table.h.

    {"sources", "columns", "mappings": [(field, column)], "offsets", "row_keys", "prompt_keys",
    "image_rows", "rows_read", "report": the unreadable rows, "template_args": JSON}.
    Raises `DataError`.
    """

def prompt_formats(
    recipe: dict[str, Any], model: ChatModel, sample: Callable[[int], list[str]], /
) -> list[tuple[bool, str]]:
    """For each source of an RL run, whether its string prompts get the chat template, and a line
    for the plan, which may be empty. `sample(source)` gives the strings of its first rows."""

def visit_rows(
    recipe: dict[str, Any],
    images: bool,
    model: ChatModel,
    visit: Callable[[str, str, bool, int], None],
    /,
) -> str:
    """Calls `visit(place, JSON, is_rejected, held-out key)` for each row of data/rows/row.h, and
    of a pair for its chosen side. It needs no tokenizer. Rows with images are dropped unless
    `images` is set. Returns the report of the data check. Raises `DataError`.
    """

def visit_questions(
    recipe: dict[str, Any],
    images: bool,
    model: ChatModel,
    visit: Callable[[str, str, str, str, list[str]], None],
    /,
) -> list[str]:
    """Calls `visit` with the members of each `AskedRow` of data/rows/questions.h. Returns notes
    about the files. Otherwise as `visit_rows`."""

def folded_name(name: str, /) -> str:
    """As columns are compared: in lower case, without white space, underscores and hyphens."""

def find_media(text: bytes) -> dict[str, Any]:
    """A --data value of a diffusion run: {"place", "names": its files, which are none for the Hub,
    "weight", "repeat", "rows", "split", "config"}. Raises `DataError`."""

def pipeline_files(folder: bytes) -> list[str]:
    """The files of a Diffusers pipeline that are read, sorted. Raises `DataError`."""

def fetch_sources(recipe: dict[str, Any]) -> None:
    """Downloads the sources that are not absolute paths into the cache."""

def shrink_caches(recipe: dict[str, Any]) -> None:
    """Removes caches that nobody uses until those in --cache-dir fit into --cache-max."""

def shuffled(count: int, position: int, seed: int, source: int = 0) -> int:
    """The index below `count` at a position. Each epoch of `count` positions has its own order."""

class Mixing:
    """Chooses sources in proportion to their weights."""

    def __init__(self, weights: list[float]) -> None: ...
    def draw(self, number: int) -> tuple[int, int]:
        """The source of this draw, and how many earlier draws it had."""
