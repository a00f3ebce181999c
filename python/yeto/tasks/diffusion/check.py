# SPDX-License-Identifier: Apache-2.0
"""The check before launch, from configuration files and data alone. Needs no PyTorch."""

from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from yeto.errors import YetoError
from yeto.learner.automatic import choose_training, resolved_flags
from yeto.learner.base import weight_shapes
from yeto.learner.manifest import library_versions, trained_by
from yeto.learner.options import Options
from yeto.learner.trainer import Data
from yeto.tasks.diffusion import model_check
from yeto.tasks.diffusion.captions import report_long_captions
from yeto.tasks.diffusion.data import MediaData
from yeto.tasks.diffusion.examples import LISTED, Examples
from yeto.tasks.diffusion.findings import Findings
from yeto.tasks.diffusion.listing import hub_facts
from yeto.tasks.diffusion.noise_range import trained_denoisers, trained_range
from yeto.tasks.diffusion.pipeline_folder import Choice, PipelineFolder, open_pipeline
from yeto.tasks.diffusion.sizes import measure_samples
from yeto.tasks.diffusion.targets import choose_targets


def check_objective(options: Options, base: PipelineFolder) -> None:
    if options.flow_shift is not None and not base.family.flow_matching:
        what = f"--flow-shift needs a flow-matching model, and {base.family.pipeline} is none"
        raise YetoError("E_CONFLICT", what, hint="remove --flow-shift")
    trained_range(options, base.family)


def _check_parent(options: Options, base: PipelineFolder) -> None:
    """Refuses an adapter to start from that has other tensors than this run."""
    path = Path(options.resume_from or "", "adapter_model.safetensors")
    if options.resume_from is None or not path.is_file():
        return
    own = {}
    for part in trained_denoisers(options, base.family):
        for layer in choose_targets(options.lora_targets, base, part):
            outputs, inputs = base.tensors[f"{part}.{layer}.weight"]
            own[f"{part}.{layer}.lora_A.weight"] = (options.lora_r, inputs)
            own[f"{part}.{layer}.lora_B.weight"] = (outputs, options.lora_r)
    stored = weight_shapes(path)
    for name in sorted(own.keys() | stored.keys()):
        if own.get(name) != stored.get(name):
            what = (
                f"the adapter does not fit: {name} is {stored.get(name, 'missing')} in it, and "
                f"{own.get(name, 'missing')} in this run"
            )
            hint = "use the model, --lora-targets and --denoiser that it was trained with"
            raise YetoError("E_MODEL", what, options.resume_from, hint)


def open_checked(options: Options) -> PipelineFolder:
    """The model without its weights. Raises YetoError if the flags do not fit it."""
    base = open_pipeline(Choice.of(options), fetch_weights=False)
    check_objective(options, base)
    if base.tensors:
        for denoiser in base.family.denoisers:
            choose_targets(options.lora_targets, base, denoiser)
        _check_parent(options, base)
    return base


def _resolved_model_flags(
    options: Options, base: PipelineFolder, has_sizes: bool
) -> dict[str, str]:
    """A dataset config and some video models have sizes that --resolution cannot express."""
    if not options.is_new_run:
        return {}
    family, resolved = base.family, {}
    if options.lora_targets == "auto":
        resolved["lora-targets"] = "all-linear"
    if not (
        options.resolution or options.width or has_sizes or family.default_size or family.fixed_size
    ):
        resolved["resolution"] = str(family.trained_resolution)
    return resolved


def training_report(
    options: Options, base: PipelineFolder, data: Data, has_sizes: bool = False
) -> dict[str, Any]:
    """The keys of yeto.check/1 that supervised training and RL share. `has_sizes` says that the
    data's config sets the sizes."""
    training, digests = data.training, data.digests()
    with_gradients = choose_training(replace(options, exchange="gradients"), training.epoch)
    report: dict[str, Any] = {
        "schema": "yeto.check/1",
        "tokens": training.epoch.tokens,
        "samples": training.epoch.examples,
        **training.check_facts(),
        **with_gradients.gradient_facts(),
        "resolved": resolved_flags(training.options, has_heldout=bool(data.heldout))
        | _resolved_model_flags(options, base, has_sizes),
        "other_weights": model_check.other_weights(options, base),
        "cache": digests["data"],
        "tokenizer": digests["tokenizer"],
        "sources": data.sources(),
        "model_type": base.family.pipeline,
        "model_revision": base.revision,
        "model_parameters": base.parameters,
    }
    if options.resume_from is not None:  # Launch compares this with the parent's manifest.
        known = {name: digest for name, digest in digests.items() if digest}
        report["recipe"] = {
            **trained_by(training.options),
            **library_versions(),
            **known,
            "tokenizer_sha256": digests["tokenizer"],
        }
    return report


def _report_unapplied(options: Options, found: Findings, launches: bool) -> None:
    """Refuses the settings of a dataset config that would change training, unless accepted."""
    what, keys = "settings of the dataset config that are not applied", found.unapplied
    hint = "remove them, or launch with --allow-unused-tensors to train without them"
    if not launches:
        found.warn(what, keys, hint)
    elif options.accepts_unused_tensors or not options.is_new_run:
        found.note(what, keys)
    elif keys:
        raise YetoError("E_DATA", f"{what}: {', '.join(dict.fromkeys(keys))}", hint=hint)


def check(
    options: Options, listed: int = LISTED, tensors: bool = True, launches: bool = True
) -> dict[str, Any]:
    """The yeto.check/1 report. Raises YetoError or DataError if a run would be refused.
    `tensors` compares the weights' names and shapes with the model. `launches` is false for
    `yeto data check`, which has no training flags."""
    if not launches:  # It has no flag that would accept them.
        options = replace(options, allow_unused_tensors=True)
    base = open_checked(options)
    of_model = model_check.model_warnings(options, base, compare=tensors)
    examples = Examples(options, base)
    asks = any(one.entry.subset.wants_first_frame for one in examples.training if one.times)
    if asks and base.family.takes != "first-frame" and base.family.image_to_video():
        what = "do_i2v in the dataset config is not applied without --first-frame"
        examples.findings.refuse(what, "", "add --first-frame, or remove do_i2v")
    for found in (*(source.findings for source in examples.sources), examples.findings):
        if found.refusal and (options.is_new_run or not launches):
            raise found.refusal
        _report_unapplied(options, found, launches)
    entries = (one.entry for one in examples.training + examples.heldout)
    report_long_captions(options, base, {e.place: e.caption for e in entries}, examples.findings)
    batches = {one.entry.subset.batch_size for one in examples.training}
    report = examples.findings.warn if launches else examples.findings.note
    for size in sorted(batches - {1, options.micro_batch_size}):
        report(
            "settings that need a flag", ["batch_size"], f"launch with --micro-batch-size {size}"
        )
    examples.refuse_warnings_if_strict()
    data = MediaData(options, base, examples)
    has_sizes = any(one.entry.subset.sizes for one in examples.training + examples.heldout)
    warnings = [*examples.warnings(listed), *data.training.warnings(), *of_model]
    sizes = measure_samples(options, base.family, examples, base.text_parameters())
    of_hub = hub_facts([source.listing for source in examples.sources])
    warnings += filter(None, [of_hub["download_note"]])
    return training_report(options, base, data, has_sizes) | {
        **of_hub,
        "sample_sizes": asdict(sizes),
        "rows": sum(examples.rows),
        "trainable_rows": len({one.entry for one in examples.training}),
        "heldout_rows": len({one.entry for one in examples.heldout}),
        "left_out": [vars(problem) for problem in examples.problems[:listed]],
        "media": model_check.describe_model(base) + examples.describe(),
        "warnings": warnings + model_check.few_steps(options, data.training),
    }
