# SPDX-License-Identifier: Apache-2.0
"""--custom-generate-function-path: plays a generate function of Miles against our server.

The recorder knows which tokens the engine saw and sampled. The function's Sample only chooses which
of those are trained, so a function that tokenizes text again cannot make the log-probs wrong.
"""

import argparse
import inspect
import itertools
import sys
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import numpy as np
from numpy.typing import NDArray

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.rl.agents.env_arguments import env_arguments
from yeto.rl.agents.multi_turn import Outcome, checked_reward, is_policy_failure
from yeto.rl.agents.recorder import Recorder
from yeto.rl.agents.server import ChatServer
from yeto.rl.agents.single_turn import stop_strings
from yeto.rl.agents.user_threads import UserError, UserThread
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.rewards.conventions import MILES_LABEL, WHOLE_RESPONSE, answer_of, miles_metadata
from yeto.rl.samples import Episode, Prompt, Sample, VersionSpan
from yeto.rl.user import stand_ins, user_code

_CONNECTIONS = 1 << 16  # Of Miles' HTTP client. Yeto limits the episodes itself.
# What Miles' own helpers read in `args`, for features that are off here.
_OFF = """partial_rollout use_distributed_post use_miles_router use_rollout_routing_replay
    use_rollout_indexer_replay rollout_skip_special_tokens mask_offpolicy_in_partial_rollout"""
_UNSET = """rollout_stop_token_ids sglang_speculative_algorithm sglang_router_policy reward_key
    save_debug_trajectory_data chat_template_path apply_chat_template_kwargs label_key"""
_Claim = tuple[NDArray[np.int64], NDArray[np.bool_]]  # A returned sample's tokens and loss mask.


class _Arguments(argparse.Namespace):
    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"args has no {name}; pass --rl-env-arg {name}=VALUE")


def load_function(options: Options) -> Any:
    """Raises YetoError unless it has one of Miles' two signatures."""
    name = str(options.custom_generate_function_path)
    loaded = user_code.load_for(name, "miles", "slime")
    try:
        function: Any = loaded() if inspect.isclass(loaded) else loaded
        inspect.signature(function).bind(*[None] * (1 if _takes_input(function) else 3))
    except (TypeError, ValueError) as error:
        raise YetoError(
            "E_CONFIG",
            f"{name} cannot be called as a generate function: {error}",
            "--custom-generate-function-path",
            "define it as async def generate(args, sample, sampling_params), or generate(input)",
        ) from None
    return function


def _takes_input(function: Callable[..., Any]) -> bool:
    names = list(inspect.signature(function).parameters)
    return len(names) < 3 or names[0] == "input"


def _run_arguments(options: Options, chat: ChatTokenizer, function: Any) -> dict[str, Any]:
    """Miles' `args`, by its names."""
    own = argparse.ArgumentParser(add_help=False)
    getattr(function, "add_arguments", lambda parser: None)(own)
    settings = env_arguments(options)
    declared = {action.dest: action.default for action in own._actions}
    shared = "n_samples_per_prompt rollout_batch_size rollout_max_prompt_len seed".split()
    return {
        **dict.fromkeys(_OFF.split(), False),
        **dict.fromkeys(_UNSET.split()),
        **dict.fromkeys(("rollout_num_gpus", "rollout_num_gpus_per_engine", "sglang_dp_size"), 1),
        **{name: getattr(options, name) for name in shared},
        "sglang_server_concurrency": _CONNECTIONS,
        "hf_checkpoint": chat.tokenizer.place,
        "trust_remote_code": options.trust_remote_code,
        "apply_chat_template": True,
        "rollout_seed": options.seed,
        "rollout_stop": stop_strings(options) or None,
        "rollout_max_response_len": options.rollout_max_response_len,
        "rollout_max_context_len": options.rollout_max_prompt_len
        + options.rollout_max_response_len,
        **declared,
        **settings,
    }


class GeneratePlayer:
    def __init__(
        self, options: Options, chat: ChatTokenizer, server: ChatServer, scratch: Path
    ) -> None:
        self._chat, self._server = chat, server
        self._function = load_function(options)
        self._arguments = _run_arguments(options, chat, self._function)
        if chat.template and chat.template.source != chat.tokenizer.template:
            (path := scratch / "chat_template.jinja").write_text(chat.template.source, "utf-8")
            self._arguments["chat_template_path"] = str(path)
        self._indexes = itertools.count()

    async def __call__(self, prompt: Prompt, recorder: Recorder, thread: UserThread) -> Outcome:
        try:
            async with self._server.session(recorder) as url:
                args = self._episode_arguments(url, recorder)
                result = await thread.call(self._generate, args, prompt)
        except UserError as error:
            if is_policy_failure(error, recorder):
                return Outcome(None, {}, is_final=False)
            raise
        result = getattr(result, "samples", result)
        samples = result if isinstance(result, list) else [result]
        try:
            return self._outcome(samples, prompt)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            raise UserError(f"the generate function returned no valid Sample: {error}") from None

    def _episode_arguments(self, url: str, recorder: Recorder) -> _Arguments:
        parts, sampling = urlsplit(url), recorder.sampling
        host, _, port = parts.netloc.rpartition(":")
        return _Arguments(
            **deepcopy(self._arguments)
            | {
                "sglang_router_ip": host,
                # Functions write http://{ip}:{port}/generate, so the token follows the port.
                "sglang_router_port": port + parts.path.removesuffix("/v1"),
                "rollout_temperature": sampling.temperature,
                "rollout_top_p": sampling.top_p,
                "rollout_top_k": sampling.top_k or -1,
            }
        )

    def _generate(self, args: _Arguments, prompt: Prompt) -> Any:
        """Runs in the episode's thread."""
        for package in ("miles", "slime"):
            client = sys.modules.get(f"{package}.utils.http_utils")
            getattr(client, "init_http_client", lambda args: None)(args)
        content = deepcopy(prompt.content)
        if args.apply_chat_template and not isinstance(prompt.rendered, str):
            content = self._chat.decode(prompt.ids, special=True)
        label = prompt.columns[args.label_key] if args.label_key else answer_of(prompt.columns)
        sample = stand_ins.miles_sample_type()(
            index=next(self._indexes),
            group_index=0,
            prompt=content,
            label=deepcopy(label),
            metadata=deepcopy(miles_metadata(prompt.columns)),
        )
        params, function = stand_ins.sampling_params(args), self._function
        if _takes_input(function):
            state = stand_ins.GenerateState(args)
            return function(stand_ins.GenerateFnInput(state, sample, params, prompt.is_heldout))
        if "evaluation" in inspect.signature(function).parameters:
            return function(args, sample, params, evaluation=prompt.is_heldout)
        return function(args, sample, params)

    def _outcome(self, samples: Sequence[Any], prompt: Prompt) -> Outcome:
        last = samples[-1]
        if any(one.status.value == "aborted" for one in samples):
            raise UserError("the generate function returned an aborted sample")
        reward = last.reward
        if isinstance(reward, Mapping):
            key = self._arguments["reward_key"] or ("score" if "score" in reward else "reward")
            reward = reward[key]
        is_final = None
        if reward is not None or last.status.value == "truncated":
            is_final = reward is not None
        metadata = {**(last.metadata or {}), WHOLE_RESPONSE: last.response, MILES_LABEL: last.label}
        claims = list(map(_claim, samples))
        choose = None if prompt.is_heldout else partial(self._choose_tokens, claims)
        return Outcome(checked_reward(reward), metadata, is_final, edit=choose)

    def _choose_tokens(self, claims: Sequence[_Claim], episode: Episode) -> Episode:
        masks = _claimed_masks(claims, episode.samples)
        if masks is None:
            texts = [self._text(ids[b:e]) for ids, mask in claims for b, e in _runs(mask)]
            masks = [self._mask_by_text(one, list(filter(None, texts))) for one in episode.samples]
        pairs = zip(episode.samples, masks, strict=True)
        if samples := [_masked(sample, mask) for sample, mask in pairs if mask.any()]:
            return replace(episode, samples=samples)
        raise UserError("the generate function's loss_mask or remove_sample leaves no token")

    def _mask_by_text(self, sample: Sample, trained: Sequence[str]) -> NDArray[np.bool_]:
        """If the function has tokenized again: the replies whose text, or its start, it trains."""
        mask = np.zeros_like(sample.loss_mask)
        for begin, end in _runs(sample.loss_mask):
            reply = self._text(sample.ids[begin:end])
            mask[begin:end] = any(reply in text or reply.startswith(text) for text in trained)
        return mask

    def _text(self, ids: NDArray[Any]) -> str:
        return self._chat.decode(ids.tolist()).strip()


def _runs(mask: NDArray[np.bool_]) -> NDArray[np.intp]:
    """The begin and end of each stretch of true values, with shape (stretches, 2)."""
    return np.flatnonzero(np.diff(mask, prepend=False, append=False)).reshape(-1, 2)


def _claim(sample: Any) -> _Claim:
    tokens, length = np.array(sample.tokens, np.int64), sample.response_length
    own = [1] * length if sample.loss_mask is None else sample.loss_mask
    if not len(own) == length <= len(tokens) or not len(tokens):
        raise ValueError(
            f"it has {len(tokens)} tokens, a response_length of {length}, and a loss_mask of "
            f"{len(own)}"
        )
    mask = np.array([0] * (len(tokens) - length) + list(own), np.bool_)
    return tokens, mask & (not getattr(sample, "remove_sample", False))


def _claimed_masks(
    claims: Sequence[_Claim], samples: Sequence[Sample]
) -> list[NDArray[np.bool_]] | None:
    """For each sample, the generated tokens that a claim trains after the same context. None if a
    claim trains tokens after a context that the engine has not seen."""
    masks = [np.zeros_like(sample.loss_mask) for sample in samples]
    for tokens, claimed in claims:
        longest = 0
        for sample, mask in zip(samples, masks, strict=True):
            size = min(len(tokens), len(sample.ids))
            same = int(np.append(tokens[:size] == sample.ids[:size], False).argmin())
            mask[:same] |= claimed[:same] & sample.loss_mask[:same]
            longest = max(longest, same)
        if claimed[longest:].any():
            return None
    return masks


def _masked(sample: Sample, mask: NDArray[np.bool_]) -> Sample:
    """With a loss only on these of its generated tokens, and without what follows them."""
    versions = []
    for begin, end, version in sample.versions:
        runs = begin + _runs(mask[begin:end])
        versions += [VersionSpan(int(b), int(e), version) for b, e in runs]
    size = versions[-1].end
    logprobs = np.where(mask, sample.logprobs, np.float32(0))
    return Sample(sample.ids[:size], mask[:size], logprobs[:size], versions)
