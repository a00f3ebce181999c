# SPDX-License-Identifier: Apache-2.0
"""Refuses, before launch, a teacher that cannot score the student's token ids."""

import re
import shlex

from yeto.engines import ENGINES, check_engine_flags, engine_name
from yeto.engines.launcher import arguments_of
from yeto.engines.settings import ModelFacts, Settings
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.teacher.teacher import evaluates_kl, island_options, teacher_settings


def check_teacher(
    options: Options, student: BaseFolder, teacher: BaseFolder, prompts: Prompts
) -> list[str]:
    """Raises YetoError, or returns lines for the plan."""
    if options.is_teacher_only and not evaluates_kl(options):
        what = "the held-out KL to the teacher needs plain sampling, and there is no other score"
        hint = "remove --rl-eval-temperature, --rl-eval-top-p and --rl-eval-top-k"
        raise YetoError("E_CONFLICT", what, hint=hint)
    chat = ChatTokenizer(teacher.path)
    _compare_tokens(prompts.chat, chat)
    _compare_stop_tokens(prompts.chat, chat, not isinstance(prompts.at(0).rendered, str))
    settings = teacher_settings(options, teacher.path)
    longest = Settings(options, student.path, ModelFacts.read(student.path)).context
    if settings.context <= longest:
        raise YetoError(
            "E_RANGE",
            f"the teacher scores at most {settings.context - 1} tokens, but a prompt with its "
            f"response may have {longest}",
            hint="lower --rollout-max-prompt-len or --rollout-max-response-len, or an agent's "
            "--seq-len",
        )
    if options.teacher_url:
        place = f"already running at {', '.join(options.teacher_url)}"
    elif options.teacher_island:
        place = f"on its own island, {options.teacher_island}"
        for shape in reversed(options.teacher_shape or ()):
            options = _check_island(options, shape, teacher)
        settings = teacher_settings(options, teacher.path)
    else:
        place = "on the engines' devices"
        try:
            check_engine_flags(options, teacher)
        except YetoError as error:
            raise YetoError(error.code, error.what, "--teacher", error.hint) from error
    words = arguments_of(ENGINES[engine_name(options)], settings, teacher.path, "PORT")
    command = shlex.join([options.rollout_python or "python", *words])
    lines = [f"teacher: {teacher.id}, {place}", f"teacher command: {command}"]
    if options.is_teacher_only:
        lines.append("reward: none; minus the KL to the teacher is reported in its place")
    return lines


def _check_island(options: Options, shape: str, teacher: BaseFolder) -> Options:
    if not (match := re.fullmatch(r"(\w+):([1-9][0-9]{0,3})", shape)):
        what = f"--teacher-shape takes DEVICE:GPUS, not {shape!r}"
        raise YetoError("E_TYPE", what, hint="for example cuda:8")
    own = island_options(options, match[1], int(match[2]))
    try:
        check_engine_flags(own, teacher)
    except YetoError as error:
        what = error.what.replace(
            "--rollout-num-gpus-per-engine", "the teacher's tensor parallelism"
        )
        hint = "one server uses all GPUs of the island, so choose another number or kind of them"
        raise YetoError(error.code, what, "--teacher-island", hint) from error
    return own


def _compare_tokens(student: ChatTokenizer, teacher: ChatTokenizer) -> None:
    """The teacher may have further tokens, and embeddings may be padded to any size."""
    tokens, theirs = student.tokenizer.backend.get_vocab(), teacher.tokenizer.backend.get_vocab()
    if odd := [(number, text) for text, number in tokens.items() if theirs.get(text) != number]:
        number, text = min(odd)
        raise YetoError(
            "E_MODEL",
            f"the teacher's tokenizer differs from the student's in {len(odd)} tokens: id {number} "
            f"is {text!r} for the student, and {teacher.tokenizer.backend.id_to_token(number)!r} "
            "for the teacher",
            "--teacher",
            "use a teacher of the same model family",
        )


def _compare_stop_tokens(student: ChatTokenizer, teacher: ChatTokenizer, is_chat: bool) -> None:
    """A student that learns to end as the teacher does must be stopped by that token."""
    if missing := sorted(set(teacher.stop_ids) - set(student.stop_ids)):
        raise YetoError(
            "E_MODEL",
            f"the teacher ends a response with {teacher.tokenizer.text_of(missing[0])!r}, which "
            "does not stop the student, so responses would grow to the length limit",
            "--teacher",
            "fine-tune the student with the teacher's chat template first, or add that token to "
            "eos_token_id in the student's generation_config.json",
        )
    if is_chat and student.template_digest != teacher.template_digest:
        log.warning(
            "the teacher has another chat template than the student, and will score prompts in the "
            "student's format; --chat-template FILE changes that format"
        )
