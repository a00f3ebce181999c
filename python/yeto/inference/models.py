# SPDX-License-Identifier: Apache-2.0
"""Results and what they are compared with, and the one engine that serves them in turn."""

import os
import sys
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from yeto.api.command import call
from yeto.engines import ENGINES, Pool, check_engine, memory, open_pool
from yeto.engines.settings import ModelFacts, Settings, engine_environment
from yeto.engines.weights import DTYPES
from yeto.errors import YetoError
from yeto.generation import Policy, Sampling
from yeto.host import host_bytes
from yeto.inference.request import Request, say
from yeto.inference.results import Result, learner_options, open_result
from yeto.learner.base import (
    BaseFolder,
    open_base,
    quantizes_on_load,
    stored_format,
    weight_shapes,
)
from yeto.learner.options import Options
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.text._parent_files import with_parent_files
from yeto.text._template_flags import read_overrides, template_arg
from yeto.text.processor import ImageProcessor
from yeto.text.tokenizer import open_tokenizer, optional_json

SHORT_ANSWER_TOKENS = 512
LONG_ANSWER_TOKENS = 8192
_TARGETS = {
    "k_proj,o_proj,q_proj,v_proj": "attention",
    "down_proj,gate_proj,k_proj,o_proj,q_proj,up_proj,v_proj": "all-linear",
}


@dataclass(frozen=True)
class Side:
    """A model that is asked: `model`, with `adapter` on top if there is one."""

    name: str  # "base", "result", or what the user typed for one of several results.
    model: BaseFolder
    adapter: Result | None = None

    @property
    def source(self) -> str:
        return str(self.adapter.folder) if self.adapter else self.model.place

    @property
    def weights(self) -> Path:
        """Equal for sides that can share a loaded model."""
        return self.model.path.resolve()


class ModelText:
    """The tokenizer and template of a result, and the flags with which rows are read for it."""

    def __init__(self, request: Request, options: Options, result: Result, own: Side) -> None:
        self.request, self.options, self.result = request, options, result
        recipe = options.recipe
        folder = own.model.path
        if own.adapter:
            folder = with_parent_files(folder, own.adapter.folder, recipe)
        self.text = replace(own.model, path=folder)
        overrides = read_overrides(folder, recipe)
        self.template = overrides.template
        self.template_args = dict(map(template_arg, recipe.get("template_arg", ())))
        special = "allow_special_tokens" in recipe
        self.chat = ChatTokenizer(folder, self.template, self.template_args, special, overrides)
        # An engine needs one more position, also to score.
        self.length_max = min(request.seq_len, _positions(own) - 1)


def _positions(side: Side) -> int:
    return ModelFacts.read(side.model.path).positions or sys.maxsize


class Models(ModelText):
    """Loads no weights. Both sides get the tokens of the result's tokenizer and template."""

    def __init__(
        self, request: Request, scratch: Path, fetch_weights: bool = True, name: str = "result"
    ) -> None:
        self.name = name
        self.request, self.scratch, self._fetch_weights = request, scratch, fetch_weights
        self.notes: list[str] = []
        self._plain_copies: dict[Path, BaseFolder] = {}
        self.result = open_result(request.result)
        self.options = learner_options(request, self.result.inherited)
        own = self._side(name, self.result)
        super().__init__(request, self.options, self.result, own)
        self.sides = [*filter(None, [self._baseline(own)]), own]
        self.length_max = min(self.length_max, _positions(self.sides[0]) - 1)
        if request.nf4_base and not own.adapter:
            raise YetoError("E_CONFLICT", "--nf4-base needs an adapter", hint="remove it")
        quantization = self.result.recipe.get("base_quantization")
        is_qlora = own.adapter and quantizes_on_load(quantization, own.model)
        if is_qlora and not request.nf4_base:
            self.notes.append(
                "this QLoRA adapter runs on the unquantized base, as after yeto merge; "
                "--nf4-base uses the weights that training saw"
            )

    @property
    def why_plain(self) -> str:
        """Why a message gets no chat template; empty if it does."""
        flags = self.request.learner_flags
        if "--prompt-format=text" in flags:
            return "the model gets --prompt-format text"
        if "--prompt-format=chat" in flags:
            return ""
        if not self.chat.has_template:
            return "the model has no chat template"
        is_trained_so = self.result.prompt_format == "text"
        return "the result was trained on prompts without the chat template" * is_trained_so

    def sampling(self, max_tokens: int, defaults: dict[str, Any]) -> Sampling:
        """`defaults` has the keys of generation_config.json."""
        names = ("temperature", "top_p", "top_k")
        sources = (defaults, vars(self.request))
        values = {key: one[key] for one in sources for key in names if one.get(key) is not None}
        if values.get("temperature") == 0:
            values = {"top_k": 1}  # Every engine takes this as greedy.
        seed = self.request.seed
        return Sampling(max_tokens, self.chat.stop_ids, seed=seed, trains=False, **values)

    def interactive_sampling(self) -> Sampling:
        """By the flags, and else as the result's generation_config.json says."""
        config = optional_json(self.text.path / "generation_config.json")
        defaults = config if config.get("do_sample") else {"temperature": 0}
        return self.sampling(self.request.max_new_tokens or LONG_ANSWER_TOKENS, defaults)

    def settings(self, side: Side, options: Options | None = None) -> Settings:
        folder = side.model.path.absolute()
        lora = _plain_lora(side) or {"tuning": "full"}
        options = replace(options or self.options, **lora)
        return Settings(options, folder, ModelFacts.read(folder), serves_results=True)

    def engine_applies(self, side: Side) -> bool:
        """Whether the engine can apply this side's adapter to the loaded base."""
        return ENGINES[self.request.engine].serves_adapters(self.settings(side))

    def servable(self, side: Side) -> Side:
        """An adapter that the engine cannot apply is merged on disk. Any other gets the same
        checks, such as that it belongs to this base."""
        if side.adapter is None:
            return self._dequantized(side)
        settings, out, nf4 = self.settings(side), self._new_folder(), self.request.nf4_base
        merges = nf4 or not self.engine_applies(side)
        if merges:
            say(f"merging the adapter into a temporary model in {out}")
        flags = dict(adapter=side.adapter.folder, base=settings.base, out=out, nf4_base=nf4)
        flags |= dict(dtype=DTYPES[settings.dtype], allow_unchanged=True)
        try:
            report = call("merge", flags, *["--dry-run"] * (not merges))
            if report["rounding"] and report["update_kept"] is not None:
                say(
                    f"rounding to {report['dtype']} keeps {report['update_kept']:.1%} of the update"
                )
        except YetoError as error:
            if merges or error.code != "E_DELIVERY":  # The last check is for disk space.
                raise
        return self._side(side.name, Result(out)) if merges else self._dequantized(side)

    def _dequantized(self, side: Side) -> Side:
        """Every engine then has the weights that training saw. Sides may share one copy."""
        source = side.weights
        if not stored_format(side.model):
            return side
        if source not in self._plain_copies:
            out = self._new_folder()
            say(f"dequantizing {side.model.place} into a temporary model in {out}")
            call("merge", dict(adapter=source, out=out, dtype=DTYPES[self.settings(side).dtype]))
            self._plain_copies[source] = self._side(side.name, Result(out)).model
        return replace(side, model=self._plain_copies[source])

    def _new_folder(self) -> Path:
        """It does not exist yet."""
        return Path(tempfile.mkdtemp(dir=self.scratch)) / "model"

    def _side(self, name: str, result: Result) -> Side:
        code = self.options.trust_remote_code
        if result.adapter and (base := result.base(self.request.base, code, self._fetch_weights)):
            return Side(name, base, result)
        return Side(name, open_base(str(result.folder), fetch_weights=True, code=code))

    def _baseline(self, own: Side) -> Side | None:
        request, code = self.request, self.options.trust_remote_code
        if request.against:
            side = self._side("base", open_result(request.against))
        elif request.url or not request.compare:
            return None
        elif base := own.model if own.adapter else self.result.base(request.base, code):
            side = Side("base", base)
        else:
            self.notes.append("the base model is not known; name it with --base to compare")
            return None
        ours = self.chat.tokenizer.backend
        theirs = open_tokenizer(str(side.model.path)).backend
        # Added tokens may differ: a result may have given reserved ones a meaning.
        added = theirs.get_added_tokens_decoder()
        if any(ours.token_to_id(k) != i for k, i in theirs.get_vocab().items() if i not in added):
            what = "the two models have different tokenizers"
            hint = "yeto eval FIRST SECOND asks each with its own"
            raise YetoError("E_MODEL", what, side.source, hint)
        known = max(side.model.vocabulary or 0, theirs.get_vocab_size())
        if not side.adapter and ours.get_vocab_size() > known:
            self.notes.append("the result has new tokens, so the base model cannot be compared")
            return None
        return side


def open_results(request: Request, scratch: Path, fetch_weights: bool = True) -> list[Models]:
    """One for each result, of which only the first has a side to compare with."""
    names = request.names
    if len(names) < 2:
        return [Models(request, scratch, fetch_weights)] if request.result else []
    if "base" in names:
        hint = "write ./base for a folder, or base@last for a run"
        raise YetoError("E_USAGE", "among several results, base names the base model", hint=hint)
    if repeated := [name for name in names if names.count(name) > 1]:
        raise YetoError("E_USAGE", f"{repeated[0]} is named twice", hint="name each result once")
    found = []
    for name, folder in zip(names, request.results, strict=True):
        found.append(Models(replace(request, result=folder), scratch, fetch_weights, name))
        request = replace(request, compare=False, against="")
    return found


def in_loading_order(sides: Sequence[Side]) -> list[Side]:
    """Those that share their weights follow each other."""
    weights = [side.weights for side in sides]
    return sorted(sides, key=lambda side: weights.index(side.weights))


def _plain_lora(side: Side) -> dict[str, Any] | None:
    """The flags that describe the adapter, if it is only LoRA on layers that engines find."""
    adapter = side.adapter
    if not (adapter and (file := adapter.folder / "adapter_model.safetensors").is_file()):
        return None
    config, names = adapter.adapter, weight_shapes(file)
    layers = [name.removesuffix(".lora_A.weight") for name in names if ".lora_A." in name]
    layers = [name.removeprefix("base_model.model.") for name in layers]
    special = any(map(config.get, ("alpha_pattern", "rank_pattern", "target_parameters")))
    if special or len(names) != 2 * len(layers) or not {"r", "lora_alpha"} <= config.keys():
        return None
    for name in layers:
        is_stored = f"{name}.weight" in side.model.tensors
        if not (is_stored and name.startswith("model.")) or ".experts." in name:
            return None
    targets = ",".join(sorted({name.rpartition(".")[2] for name in layers}))
    targets = _TARGETS.get(targets, targets)
    return dict(lora_r=config["r"], lora_targets=targets)


class Serving:
    """Only one model is in memory at a time, and adapters share it with their base."""

    def __init__(
        self,
        models: Models,
        sampling: Sampling,
        longest: int,
        processor: ImageProcessor | None = None,
        sides: Sequence[Side] = (),
    ) -> None:
        """`longest` is the most tokens of a prompt, or of a row that is scored. `sides` replace
        those of `models`."""
        self._models, self._processor = models, processor
        check_engine(models.options, models.text, processor)
        engine_environment(models.options).prepare()
        self._options = replace(
            models.options,
            rollout_max_prompt_len=longest,
            rollout_max_response_len=sampling.max_tokens,
        )
        self.sides = [models.servable(side) for side in sides or models.sides]
        self._stack = AsyncExitStack()
        self._started: Path | None = None
        self._active: Side | None = None
        self.pool: Pool

    async def activate(self, side: Side) -> None:
        if side is self._active:
            return
        self._active = None
        if side.weights != self._started:
            await self._start(side, self._settings(side))
        await self.pool.activate(Policy(side.adapter.folder, 0, True) if side.adapter else None)
        self._active = side

    async def activate_all(self) -> None:
        """For sides with one base. A request then names its side in `Sampling.adapter`."""
        adapters = {side.name: side.adapter.folder for side in self.sides if side.adapter}
        await self._start(self.sides[0], replace(self._settings(self.sides[0]), adapters=adapters))
        await self.pool.activate(None)

    async def close(self) -> None:
        self._started = self._active = None
        await self._stack.aclose()

    async def _start(self, side: Side, settings: Settings) -> None:
        await self.close()
        say(f"loading {side.model.place}")
        count = _threads() if settings.on_cpu else self._options.rollout_num_gpus_per_engine
        opening = open_pool(settings, self._models.scratch, range(count))
        self.pool = await self._stack.enter_async_context(opening)
        self._started = side.weights

    def _settings(self, side: Side) -> Settings:
        """vLLM and SGLang are started for the most layers and the highest rank that they get."""
        adapted = [one for one in self.sides if one.adapter and one.weights == side.weights]
        shapes = [self._models.settings(one, self._options) for one in adapted or [side]]
        settings = max(shapes, key=lambda one: one.options.lora_targets != "attention")
        options = replace(settings.options, lora_r=max(one.options.lora_r for one in shapes))
        if options.rollout_engine == "hf":
            count = options.rollout_concurrency or fitting_answers(settings, _budget(settings))
            options = replace(options, tuning="lora", rollout_concurrency=count)
        elif options.rollout_engine == "vllm" and not (settings.on_cpu or self._processor):
            chunk = f"--max-num-batched-tokens={memory.SCORED_TOKENS}"  # It bounds the logits.
            given = options.rollout_engine_arg or ()
            options = replace(options, rollout_engine_arg=[chunk, *given])
        return replace(settings, options=options, processor=self._processor)


def fitting_answers(settings: Settings, budget_bytes: float) -> int:
    """How many of the longest answers hf can hold at once. It does not page its cache, and needs
    space to copy it."""
    model = settings.model
    each = settings.context * model.kv_values * settings.value_bytes + model.state_bytes
    spare = budget_bytes - memory.RUNTIME_BYTES - settings.weights_bytes
    return max(1, min(settings.concurrency, int(spare / max(1, 2 * each))))


def _budget(settings: Settings) -> float:
    if settings.on_cpu:
        return host_bytes() / 2
    gpu = memory.measure(os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0])
    return gpu.budget(settings.memory_fraction) if gpu else 0


def _threads() -> int:
    given = os.environ.get("OMP_NUM_THREADS", "")
    if given.isdigit() and int(given):
        return int(given)
    return len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
