# SPDX-License-Identifier: Apache-2.0
"""`--check` of an RL run. It refuses what cannot work before anything starts, and loads no weights.
The rules about machines are in src/yeto/fleet/spec/rl_rules.cc."""

import logging
import re
import sys
from contextlib import redirect_stdout
from dataclasses import replace
from importlib.util import find_spec
from logging.handlers import BufferingHandler
from typing import Any

from yeto.engines import check_engine, check_engine_flags, engine_name
from yeto.errors import YetoError
from yeto.learner.automatic import resolved_flags
from yeto.learner.base import BaseFolder, open_model
from yeto.learner.checks.capabilities import require
from yeto.learner.log import log
from yeto.learner.manifest import library_versions, trained_by
from yeto.learner.model.parent import image_size_warnings
from yeto.learner.options import Options
from yeto.rl.agents import check_agent
from yeto.rl.algorithms import AlgorithmSpec, check_loss_function, load_spec
from yeto.rl.elastic.splits import check_elastic
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.rewards import check_reward_flags, check_rewards
from yeto.rl.rewards._code_tests import imported_modules
from yeto.rl.rewards.built_in import is_code
from yeto.rl.rounds.adapter_rounding import warn_of_rounding
from yeto.rl.stores import parse_store
from yeto.rl.teacher.teacher import find_teacher
from yeto.rl.teacher.teacher_check import check_teacher
from yeto.rl.trainers import choose_backend
from yeto.rl.trainers.choice import check_images
from yeto.rl.user import user_code, user_packages
from yeto.rl.user.variables import only_agent_variables

_THINKING_TOKENS_MIN = 2048
_PLACEMENTS = {
    "colocated": "trainer and engine take turns on the island's devices",
    "partitioned": "trainer and engine each have a part of the island's devices",
    "decoupled": "the engines run on their own islands",
}


def check(options: Options) -> dict[str, Any]:
    """The yeto.check/1 report with an `rl` object. Raises YetoError if the run would be refused."""
    notes = BufferingHandler(capacity=sys.maxsize)
    notes.setLevel(logging.WARNING)
    log.addHandler(notes)
    try:
        # The report is the only output, whatever the user's modules print.
        with redirect_stdout(sys.stderr), user_packages.packed_code(options):
            findings = _findings(options)
    finally:
        log.removeHandler(notes)
    findings["warnings"] += dict.fromkeys(record.getMessage() for record in notes.buffer)
    return findings


def check_without_data(options: Options, base: BaseFolder | None) -> None:
    """The refusals of `check` that need only the flags and, if there is a `base`, config.json."""
    check_engine_flags(_rollout_options(options), base)
    check_flags(options, load_spec(options))
    if base is not None:
        for own in _trainer_options(options).values():
            choose_backend(own, base).describe(own, base)
    check_reward_flags(options)
    functions = options.custom_agent_function_path, options.custom_generate_function_path
    for name in filter(None, [*functions, options.rl_loss_function]):
        user_code.split_name(name)
    if options.rl_env:
        from yeto.rl.agents.players import is_url

        if not is_url(options.rl_env):
            user_code.split_name(options.rl_env)
    _check_stores(options)


def _findings(options: Options) -> dict[str, Any]:
    options = options.for_algorithm(load_spec(options).importance_sampling)
    spec = load_spec(options)
    check_flags(options, spec)
    trainers = _trainer_options(options)
    base = open_model(options, fetch_weights=False)
    backends = {place: choose_backend(own, base) for place, own in trainers.items()}
    backend = next(iter(backends.values()))
    trainer = []
    for place, own in trainers.items():
        chosen = backends[place]
        trainer += [f"trainer island: {place}"] if place else []
        trainer += chosen.describe(own, base)
        if chosen.name != "native":
            environment = chosen.environment(own).describe(options.trainer_remote)
            trainer.append(f"trainer environment: {chosen.name}, {environment}")
    rollout = _rollout_options(options)
    check_engine_flags(rollout, base)
    first_trainer = backend.environment(next(iter(trainers.values())))
    targets = user_packages.prepare_launch(options, first_trainer)
    warn_of_rounding(options, base)
    prompts = Prompts(options, base)
    for own in trainers.values():
        check_images(own, prompts.processor is not None, base)
    engine = check_engine(rollout, base, prompts.processor)
    _warn_of_short_responses(options, prompts)
    teacher = find_teacher(options, fetch_weights=False) if options.teacher else None
    with only_agent_variables(options):
        agent = check_agent(options, prompts.chat)
    plan = [
        f"placement: {options.rl_placement}; {_PLACEMENTS[options.rl_placement]}; "
        f"policy age {options.rl_max_policy_age}",
        *_describe_sync(options),
        f"algorithm: {spec.describe()}",
        *prompts.describe(),
        *check_rewards(options, prompts, score_references=not options.run_dir),
        *agent,
        *user_packages.describe(targets),
        *trainer,
        *engine,
        *(check_teacher(rollout, base, teacher, prompts) if teacher else ()),
        *check_elastic(options),
        *_check_stores(options),
    ]
    if options.out_dir and not options.run_dir:
        # Without --requirements, the user's own machines may have been given packages by hand.
        refuses = options.code_host == "rented" or bool(options.requirements)
        if any(map(is_code, options.reward_function or ())):
            targets[0] = replace(targets[0], test_imports=imported_modules(prompts.each_row()))
        user_packages.check_imports(targets, refuses)
    if options.is_multi_turn and not options.run_dir:
        from yeto.rl.agents.trial import play_trial

        plan += play_trial(options, prompts)
    model = _check_model(options)
    digests, rounds = prompts.digests(), options.rl_round_count(len(prompts))
    _warn_of_long_warmup(options, rounds)
    findings = {
        "schema": "yeto.check/1",
        **model,
        "resolved": resolved_flags(options, prompt_format=prompts.common_format)
        | model.get("resolved", {}),
        "rows": len(prompts) + len(prompts.heldout),
        "trainable_rows": len(prompts),
        "heldout_rows": len(prompts.heldout),
        "steps": rounds * options.rl_mini_batches * options.rl_update_epochs,
        "epochs": options.epochs,
        "training": f"{rounds} rounds of {options.rollout_batch_size} prompts with "
        f"{options.n_samples_per_prompt} responses each, learning rate {options.inner_lr:g}",
        "seq_len": options.seq_len,
        "cache": digests["data"],
        "tokenizer": digests["tokenizer"],
        "template": digests["template_sha256"],
        "sources": prompts.sources(),
        "rl": {
            "placement": options.rl_placement,
            "algorithm": options.rl_algorithm,
            "spec_sha256": spec.sha256,
            "backend": backend.name,
            "engine": engine_name(rollout),
            "rounds": rounds,
            "max_policy_age": options.rl_max_policy_age,
            "plan": plan,
        },
    }
    if tokens := prompts.image_tokens_max:  # For the planner. A group shares its prompt.
        group = tokens + options.n_samples_per_prompt * options.rollout_max_response_len
        findings |= {"image_tokens_max": tokens, "image_share": tokens / group}
        for warning in image_size_warnings(options, base.path):
            log.warning(warning)
    if teacher is not None:
        findings["teacher_revision"] = teacher.revision
        findings["teacher_digest"] = teacher.revision or teacher.digest()
    if options.resume_from is not None:  # Launch compares this with the parent's manifest.
        findings["recipe"] = {
            **trained_by(replace(options, rl_backend=backend.name)),
            **(library_versions() if backend.name == "native" else {}),  # Others have their own.
            **digests,
            "algorithm": spec.sha256,
            "targets": ",".join(model["targets"]),
            "tokenizer_sha256": base.tokenizer_digest(),
        }
    return findings


def _warn_of_short_responses(options: Options, prompts: Prompts) -> None:
    limit = options.rollout_max_response_len
    if prompts.chat.reasons_after(prompts.at(0).ids) and limit < _THINKING_TOKENS_MIN:
        log.warning(
            f"the model may reason before it answers, and {limit} tokens will often cut that off; "
            "raise --rollout-max-response-len, or pass --template-arg enable_thinking=false"
        )


def _warn_of_long_warmup(options: Options, rounds: int) -> None:
    if (options.warmup_steps or 0) > rounds / 2:
        log.warning(
            f"the run may be too short to learn: it ends after round {rounds}, and the learning "
            f"rate reaches {options.inner_lr:g} only in round {options.warmup_steps}; train more "
            "rounds, or pass --warmup-steps 0 and a higher --lr"
        )


def _describe_sync(options: Options) -> list[str]:
    how = "their updates are merged in the background, and none waits for another"
    if options.rl_sync_mode == "strict":
        how = "they average their gradients before every optimizer step"
    line = (
        f"islands: {options.seats} trainers, each with {options.rollout_batch_size} prompts per "
        f"round; {options.rl_sync_mode}: {how}"
    )
    return [line] if options.seats > 1 else []


def _rollout_options(options: Options) -> Options:
    return replace(options, device=options.rollout_device or options.device)


def _trainer_options(options: Options) -> dict[str, Options]:
    """The options that each kind of trainer island will have, by a description of that kind."""
    found = {}
    for shape in options.trainer_shape or ():
        match = re.fullmatch(r"(\w+):([1-9][0-9]{0,3})x([1-9][0-9]{0,3})", shape)
        if match is None:
            what = f"--trainer-shape takes DEVICE:NODESxRANKS, not {shape!r}"
            raise YetoError("E_TYPE", what, hint="for example cuda:2x8")
        device, nodes, ranks = match[1], int(match[2]), int(match[3])
        if nodes > 1 and ranks % options.tensor_parallel:
            log.warning(
                f"--tensor-parallel {options.tensor_parallel} does not divide the {ranks} devices "
                "of a node, so every layer communicates over the network"
            )
        place = f"{nodes} x {ranks} ranks (nodes x ranks per node) on {device}"
        found[place] = replace(options, device=device, ranks=nodes * ranks)
    return found or {"": options}


def _check_model(options: Options) -> dict[str, Any]:
    """This comes last, because importing PyTorch is slow. It needs no other framework."""
    from yeto.tasks.causal_lm.check import check_policy, left_to_islands

    try:
        check_loss_function(options)
    except YetoError as error:
        if getattr(error.__cause__, "name", None) != "torch" or find_spec("torch"):
            raise
        log.warning(left_to_islands("--rl-loss-function"))
    return check_policy(options)


def check_flags(options: Options, spec: AlgorithmSpec) -> None:
    """Refuses combinations of flags that cannot work with any model or prompts."""
    require("rl", options, {"@compares-responses": str(int(spec.min_rewarded_episodes > 1))})


def _check_stores(options: Options) -> list[str]:
    """Refuses malformed URLs, and returns lines for the plan. Launch itself tries the stores."""
    lines = []
    stores = {"--rl-store": options.rl_store, "--rl-checkpoint-store": options.snapshot_store}
    for flag, url in stores.items():
        if url is None:
            continue
        try:
            parse_store(url)
        except YetoError as error:
            what = f"{flag} cannot be used: {error.what}"
            raise YetoError(error.code, what, error.where, error.hint) from error
        lines.append(f"{flag}: {url}")
    return lines
