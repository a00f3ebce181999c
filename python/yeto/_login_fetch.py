# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto._login_fetch trainer|rollout|teacher text|images LEARNER_FLAGS`

Runs on the login node of a Slurm cluster, and downloads the packages, models and data of an island
whose compute nodes have no internet. The launch's local files may be absent here.
"""

import os
import sys
from dataclasses import replace

from yeto import _shared_answers
from yeto.errors import YetoError, first_line
from yeto.learner.base import open_base
from yeto.learner.cli import exit_code_of
from yeto.learner.log import log
from yeto.learner.options import Options, parse
from yeto.learner.process import outage


def _is_remote(place: str) -> bool:
    return not place.startswith("/")


def _sources(options: Options, flag: str) -> list[str]:
    return list(options.recipe.get(flag) or ())


def _install_packages(options: Options, role: str) -> None:
    """The compute node checks them, since only it has the GPUs and their driver."""
    from yeto.rl.startup import environments_of
    from yeto.rl.user import user_packages

    environments = environments_of(options, trains=role == "trainer")
    for environment in environments:
        environment.python()
    if role != "teacher":
        user_packages.prepare_island(options, environments[0] if role == "trainer" else None)


def _fetch_model(model: str, revision: str | None, weights: bool = True) -> None:
    if _is_remote(model):
        from yeto.bridge import hub

        log.info(f"downloading {model}")
        hub.download_model(model, revision, hub.MODEL_FILES, weights=False)
        open_base(model, fetch_weights=weights, revision=revision)


def _fetch_rows(options: Options, has_images: bool) -> None:
    from yeto._core import data
    from yeto.learner.dataset import open_dataset

    data.fetch_sources(options.recipe)
    if not has_images:
        return
    try:  # Images that rows name by URL are stored only in the token cache.
        base = open_base(options.model, fetch_weights=False, revision=options.model_revision)
        open_dataset(options, base.path)
    except (YetoError, data.DataError) as error:
        log.warning(f"the jobs will read the images themselves: {first_line(error)}")


def _fetch_for_diffusion(options: Options) -> None:
    from yeto.bridge import hub
    from yeto.rl.user.user_packages import prepare_island_rewards
    from yeto.tasks.diffusion.pipeline_folder import Choice, open_pipeline
    from yeto.tasks.diffusion.sources import find_media, list_media

    if _is_remote(options.model):
        log.info(f"downloading {options.model}")
        choice = Choice.of(options)
        hub.pipeline(choice.model, choice.revision, weights=False, offline=False)
        if choice.model_files and all(map(os.path.exists, choice.model_files)):
            open_pipeline(choice, fetch_weights=True)  # Without the weights that they replace.
        else:
            hub.pipeline(choice.model, choice.revision, weights=True, offline=False)
    if options.training_mode == "rl":
        prepare_island_rewards(options)
        _fetch_rows(options, has_images=False)
        return
    for flag in "data", "val_data":
        for text in filter(_is_remote, _sources(options, flag)):
            list_media(options, find_media(text), text, held_out=flag == "val_data")


def main() -> int:
    role, rows, *flags = sys.argv[1:]
    os.environ[_shared_answers.LOGIN_VARIABLE] = "1"
    os.environ[outage.VARIABLE] = "30"  # Somebody waits at a terminal.
    os.environ.setdefault("YETO_PYTHON", sys.executable)
    os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")
    flags = [flag.replace("=./inputs/", "=/", 1) for flag in flags]
    options = replace(parse(flags), resume_from=None)
    if options.model_kind == "diffusion":
        _fetch_for_diffusion(options)
        return 0
    if options.is_rl:
        _install_packages(options, role)
    _fetch_model(options.model, options.model_revision)
    if options.teacher:
        _fetch_model(options.teacher, options.teacher_revision, weights=not options.teacher_url)
    if _sources(options, "data"):
        _fetch_rows(options, has_images=rows == "images")
    return 0


if __name__ == "__main__":
    sys.exit(exit_code_of(main))
