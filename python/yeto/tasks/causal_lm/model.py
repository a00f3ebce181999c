# SPDX-License-Identifier: Apache-2.0
"""The model with what is trained of it, and the trained tensors by canonical name."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch

from yeto.backends.pretrained import auto_class, load_config, load_tokenizer, token_count
from yeto.backends.torch import nf4
from yeto.backends.torch._quantized_checkpoint import from_pretrained
from yeto.backends.torch.devices import choose_device
from yeto.backends.torch.expert_lora import expert_wrappers
from yeto.backends.torch.memory import Memory
from yeto.backends.torch.model import TrainableModel, base_of, set_first_values
from yeto.backends.torch.shard import Shards, own_rows
from yeto.errors import YetoError, first_line
from yeto.learner.base import BITSANDBYTES, BaseFolder, quantizes_on_load, stored_format
from yeto.learner.checks.capabilities import facts_of
from yeto.learner.dataset import Dataset
from yeto.learner.log import log
from yeto.learner.model import targets
from yeto.learner.model.inheritance import Inheritance, TrainedModules, split_parent
from yeto.learner.model.lora_scale import plain_alpha
from yeto.learner.model.parent import find_parent
from yeto.learner.model.start_model import start_model
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.migrate.tensors import fit_adapter, former_layers, kept_tensors
from yeto.tasks.causal_lm import attention, expert_forward, experts, layers
from yeto.tasks.causal_lm._lora_selection import left_out, linear_targets
from yeto.tasks.causal_lm._passed_checks import PassedChecks
from yeto.tasks.causal_lm.placement import Placement
from yeto.tasks.causal_lm.tensor_check import unused_text
from yeto.tasks.vision import parts as vision

ADAPTER = "default"


def load_adapted(
    options: Options,
    base: BaseFolder,
    ranks: Ranks | None = None,
    token_ids: Sequence[int] = (),
    images: bool = False,
    dataset: Dataset | None = None,
) -> TrainableModel:
    """Loads the base and makes trainable what the flags name, with its seeded first values.
    `images` says that some examples have images. Without `dataset`, rows count as --seq-len."""
    device, dtype = choose_device(options)
    full = options.tuning == "full"
    inherited = inherit_from_parent(options, base, token_ids)
    if inherited and not inherited.modules.token_rows:
        token_ids = ()
    base = start_model(options, base, inherited, dtype == torch.float32)
    shared_out = (ranks or Ranks()).share(
        _is_shared_out(options, base, device, dtype, images, dataset)
    )
    quantizes = quantizes_on_load(options.base_quantization, base)
    placement = Placement(
        device,
        sharded=shared_out,
        quantized=quantizes,
        with_experts=options.nf4_experts != "off",
        doubled=options.nf4_double,
        keeps_codes=bool(stored_format(base)) and not (full or quantizes),
    )
    with placement.loading(master_weights=full and shared_out):
        model = load_base(base, torch.float32 if full and not shared_out else dtype, images)
    _fit_vocabulary(model, options, base)
    _settle_ties(model, options)
    kept = kept_tensors(model, options)
    run_name = kept.name if kept else str  # Snapshots and checkpoints have these names.
    chosen: list[str] = []
    former: set[str] = set()
    if full:
        _freeze_others(model, kept.is_trained if kept else layers.trained_by_text(model), options)
    else:
        former = former_layers(model, options.lora_targets)
        selected = kept.targets(options.lora_targets) if kept else _choose_targets(model, options)
        for note in selected.notes:
            log.warning(note)
        chosen = sorted(map(run_name, selected.modules))
        model = add_adapter(model, selected, options, device, token_ids, quantize=quantizes)
        placement.insert_quantized(model)
    expert_forward.install(model)
    shards = None
    if shared_out:
        own = [] if full else [p for p in model.parameters() if p.requires_grad]
        # The ranks have different numbers of images.
        optional = vision.modules(base_of(model)) if images else []
        shards = Shards(model, device, own, dtype if full else None, optional)
    placement.fill(model)
    if shards:
        shards.check_gather()
    else:
        model.to(device)
    named = {run_name(name): tensor for name, tensor in trained_tensors(model).items()}
    names = sorted(named)
    parameters = [named[name] for name in names]
    if full and shared_out:
        pairs = [own_rows(parameter) for parameter in parameters]
        tensors, slices = [rows for rows, _ in pairs], [piece for _, piece in pairs]
    else:
        tensors, slices = parameters, []
        set_first_values(named, options.seed, device)
    run = shards.run if shards else None
    checks = PassedChecks.of(model, options, base, shared_out)
    packs = attention.choose(base_of(model), options.attention_backend, device, run, dtype, checks)
    adapted = TrainableModel(
        model,
        names,
        tensors,
        [tensor_kind(name) for name in names],
        chosen,
        device,
        dtype,
        dtype if full and dtype != torch.float32 and not shared_out else None,
        packs,
        shards,
        slices,
        parameters if slices else [],
        dict if full else partial(fit_adapter, own=named, former=former),
        inherited=inherited,
    )
    adapted.set_checkpointing(options.gradient_checkpointing == "on")
    model.train()
    return adapted


def empty_model(options: Options, base: BaseFolder) -> tuple[Any, list[str]]:
    """The model on the meta device, in which what is trained requires a gradient, and the target
    modules of its adapter."""
    model = _meta_model(base)
    _settle_ties(model, options)
    if options.tuning == "full":
        _freeze_others(model, layers.trained_by_text(model), options)
        return model, []
    selected = _choose_targets(model, options)
    return add_adapter(model, selected, options, torch.device("cpu")), sorted(selected.modules)


def load_skeleton(options: Options, base: BaseFolder, dtype: torch.dtype) -> TrainableModel:
    """The model on the meta device, for a framework that loads the weights itself. Only the trained
    tensors are real, in host memory: LoRA's have their first values, the others are not set."""
    (model, chosen), host = empty_model(options, base), torch.device("cpu")
    for parameter in model.parameters():
        if parameter.requires_grad:
            torch.utils.swap_tensors(parameter, torch.nn.Parameter(torch.empty(parameter.shape)))
    named = trained_tensors(model)
    set_first_values(named, options.seed, host)
    names = sorted(named)
    tensors, kinds = [named[name] for name in names], [tensor_kind(name) for name in names]
    inherited = inherit_from_parent(options, base)
    return TrainableModel(
        model, names, tensors, kinds, chosen, host, dtype, None, False, inherited=inherited
    )


def check_targets(options: Options, base: BaseFolder) -> list[str]:
    """Refuses named `--lora-targets` as `load_adapted` would, without loading any weights. Returns
    the target modules; for a preset only if they will be compared with those of a parent."""
    has_rank = isinstance(options.lora_expert_r, int) and options.lora_expert_r > 0
    is_named = options.lora_targets not in targets.PRESETS or has_rank
    if options.tuning == "full" or not (is_named or options.resume_from):
        return []
    model = _meta_model(base)
    experts.lora_settings(model, options)
    return sorted(_choose_targets(model, options).modules)


def automatic_lora(options: Options, base: BaseFolder) -> tuple[str, int]:
    """The preset that selects what --lora-targets auto does (in hybrid models only `auto` itself),
    and the experts' rank."""
    model = _meta_model(base)
    rank = max(experts.adapted_parameters(model, options).values(), default=0)
    if options.lora_targets == "auto":
        for preset in "attention", "all-linear":
            with suppress(YetoError):
                if layers.choose_targets(model, preset) == layers.choose_targets(model, "auto"):
                    return preset, rank
    return options.lora_targets, rank


def target_notes(options: Options, base: BaseFolder) -> list[str]:
    """Warnings about what the adapter leaves out, without loading any weights."""
    is_moe = facts_of(options, "auto", base.config).get("model.experts", "0") != "0"
    if options.tuning == "full" or not (is_moe or options.lora_targets not in targets.PRESETS):
        return []
    return left_out(_meta_model(base), options)


def _meta_model(base: BaseFolder) -> Any:
    config = load_config(base)
    with torch.device("meta"):
        return auto_class(config, base.tensors).from_config(config, trust_remote_code=base.code)


def inherit_from_parent(
    options: Options, base: BaseFolder, token_ids: Sequence[int] = ()
) -> Inheritance | None:
    """Compares the run's parent with what `add_adapter` will train, without loading weights."""
    parent = find_parent(options)
    if parent is None:
        return None
    model = _meta_model(base)
    _settle_ties(model, options)
    selected = _choose_targets(model, options).layers
    lora = dict.fromkeys(selected, int(options.lora_r))
    for path, rank in experts.adapted_parameters(model, options).items():
        module, weight = path.rpartition(".")[0], model.get_parameter(path)
        if module in lora:  # PEFT wraps the adapter of the first weight in that of the second.
            lora[f"{module}.base_layer"] = lora[module]
        lora[module] = rank * (len(weight) if weight.dim() == 3 else 1)
    leaves = _full_copies(model, options)
    copies = [name for name, _ in model.named_modules() if targets.matches(leaves, name)]
    rows: list[str] = []
    if token_ids:
        from yeto.tasks.causal_lm.token_rows import token_indices  # It imports PEFT.

        rows = list(token_indices(model, token_ids, selected) or ())
    if parent.token_rows:  # They are trained only if they are the very rows that Yeto would train.
        rows = [name for name in rows if len(parent.token_rows) == 1 and parent.rows_of(name)]
    weights = {name: tuple(value.shape) for name, value in model.state_dict().items()}
    return split_parent(parent, options, base, TrainedModules(lora, copies, rows), weights)


def _full_copies(model: Any, options: Options) -> list[str]:
    """PEFT's `modules_to_save`."""
    full = {"embed_tokens": model.get_input_embeddings(), "lm_head": model.get_output_embeddings()}
    copies = [_leaf(model, full[name]) for name in options.train_modules]
    return copies + vision.full_copies(model, options.train_vision)


def _choose_targets(model: Any, options: Options) -> layers.Targets:
    return layers.with_vision(model, linear_targets(model, options), options.train_vision)


def _freeze_others(model: Any, by_text: Callable[[str], bool], options: Options) -> None:
    for name, parameter in model.named_parameters():
        if not (by_text(name) or vision.is_trained(name, options.train_vision)):
            parameter.requires_grad_(False)


def _is_shared_out(
    options: Options,
    base: BaseFolder,
    device: torch.device,
    dtype: torch.dtype,
    images: bool,
    dataset: Dataset | None,
) -> bool:
    """Whether each rank gets a share of the model: asked for, or it does not fit one device."""
    if options.shard == "fsdp" and options.ranks == 1:
        raise YetoError(
            "E_CONFLICT",
            "--shard fsdp needs several ranks, but this island has one",
            hint="add --ranks N or start with torchrun, or remove --shard",
        )
    fixed = options.ranks == 1 or (device.type == "cpu" and not options.memory_limit)
    if options.shard != "auto" or fixed or options.eval_worker:
        return options.shard == "fsdp"
    memory = Memory(options, base.config, device, dtype, images, base.tensors)
    if stored_format(base) == BITSANDBYTES:  # An unknown architecture's estimate has no format.
        memory.train.nf4 = options.tuning != "full"
    if dataset is not None:
        memory.train.longest_row = dataset.cache.longest
        memory.train.evaluation_tokens = options.seq_len if dataset.heldout_rows else 0
    return not memory.fits_whole(base.parameters or 0)


def load_base(base: BaseFolder, dtype: torch.dtype, images: bool = False) -> Any:
    loader = auto_class(load_config(base), base.tensors)
    try:
        loaded: Any = from_pretrained(
            loader,
            base,
            dtype=dtype,
            use_safetensors=True,
            output_loading_info=True,
        )
    except torch.OutOfMemoryError as error:
        raise YetoError(
            "E_CONFLICT",
            "out of memory while loading the model",
            first_line(error),
            "use --base-quantization nf4, --shard fsdp with more GPUs, or a smaller model",
        ) from error
    except Exception as error:  # the library raises many kinds, all meaning: not loadable
        raise YetoError(
            "E_MODEL",
            f"the model cannot be loaded: {first_line(error)}",
            str(base.path),
            "check that the weights match config.json",
        ) from error
    model, info = loaded
    # Some people remove the towers from a multimodal model's files.
    missing = sorted(filter(layers.in_text_model(model), info.get("missing_keys", ())))
    if images and (not vision.modules(model) or any(map(vision.is_vision, info["missing_keys"]))):
        what = "the data has images, but weights of the model's vision tower are missing"
        raise YetoError("E_MODEL", what, str(base.path), "use the whole multimodal model")
    if missing:  # the library would go on with random numbers in their place
        raise YetoError(
            "E_MODEL",
            f"{len(missing)} weights are missing, starting with {missing[0]}",
            str(base.path),
            "download the model again",
        )
    if unused := info.get("unexpected_keys"):
        log.warning(unused_text(unused))
    return model


def _fit_vocabulary(model: Any, options: Options, base: BaseFolder) -> None:
    """Adds rows for tokens that the embedding lacks, where they will be trained; never removes any.

    load_tokenizer has refused the other cases. New rows begin as the mean of the old ones.
    """
    rows = model.get_input_embeddings().num_embeddings
    if not options.trains_vocabulary:
        return
    needed = token_count(load_tokenizer(base, grows=True))
    if needed > rows:
        model.resize_token_embeddings(needed, mean_resizing=False)
        with torch.no_grad():
            for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
                layer.weight[rows:] = layer.weight[:rows].float().mean(dim=0).to(layer.weight)


def _settle_ties(model: Any, options: Options) -> None:
    """A head that shares its weights with the embedding is one parameter, unless --untie."""
    head, embedding = model.get_output_embeddings(), model.get_input_embeddings()
    if head.weight is not embedding.weight:
        return
    if options.untie:
        head.weight = torch.nn.Parameter(head.weight.detach().clone())
        model.config.tie_word_embeddings = False
        model.config.get_text_config().tie_word_embeddings = False
        model.all_tied_weights_keys = {}
    elif options.train_modules:
        raise YetoError(
            "E_CONFLICT",
            f"--train-modules {','.join(options.train_modules)}: this model ties its head to its "
            "embedding",
            options.model,
            "add --untie to train them separately, or use --tuning full to train them tied",
        )


def _leaf(model: Any, wanted: Any) -> str:
    """The last part of a module's name, by which PEFT finds it."""
    return next(n for n, module in model.named_modules() if module is wanted).rsplit(".", 1)[-1]


def add_adapter(
    model: Any,
    chosen: layers.Targets,
    options: Options,
    device: torch.device,
    token_ids: Sequence[int] = (),
    *,
    quantize: bool = True,
) -> Any:
    """The frozen model with a LoRA adapter, and the head's rows of `token_ids` trainable. Without
    `quantize`, --base-quantization is not applied."""
    from peft import LoraConfig, get_peft_model
    from transformers.pytorch_utils import Conv1D

    from yeto.backends.torch.lora import LoraLinear
    from yeto.tasks.causal_lm import token_rows

    model.requires_grad_(False)
    kinds = layers.linear_layers(model)
    if quantize and options.base_quantization == "nf4":
        text = [name for name in chosen.layers if not vision.is_trained(name, options.train_vision)]
        blocks = layers.plain_layers(model, text)
        if not blocks or Conv1D in {kinds[name] for name in blocks}:
            raise YetoError(
                "E_MODEL",
                f"--base-quantization nf4 does not support {model.config.model_type} models",
                options.model,
                "remove --base-quantization",
            )
        dtype = model.get_input_embeddings().weight.dtype
        # `Placement` may have quantized them already.
        blocks = [name for name in blocks if not model.get_submodule(name).weight.is_meta]
        nf4.quantize_model(model, blocks, options.nf4_double, device, dtype)
    alpha: Any = plain_alpha(options)
    for_experts = experts.lora_settings(model, options)
    dropout = options.lora_dropout if options.training_mode == "sft" else 0.0
    names = layers.names_for_peft(model, chosen)
    config = LoraConfig(
        r=options.lora_r,
        lora_alpha=alpha,
        lora_dropout=0.0 if for_experts else dropout,  # PEFT refuses dropout beside experts.
        target_modules=names,
        exclude_modules=chosen.excluded,
        modules_to_save=_full_copies(model, options) or None,
        trainable_token_indices=token_rows.token_indices(model, token_ids, chosen.layers),
        use_dora=options.dora,
        fan_in_fan_out=Conv1D in kinds.values(),
        bias="none",
        task_type="CAUSAL_LM",
        **for_experts,
    )
    config._register_custom_module({torch.nn.Linear: LoraLinear, Conv1D: LoraLinear})
    adapted = get_peft_model(model, config)
    # PEFT made a set of it, whose order differs between processes.
    adapted.peft_config[ADAPTER].target_modules = names
    if for_experts:
        adapted.peft_config[ADAPTER].target_parameters = for_experts["target_parameters"]
        for layer in adapted.modules():
            if dropout and isinstance(layer, LoraLinear):
                layer.lora_dropout[ADAPTER] = torch.nn.Dropout(dropout)
    _join_copies(adapted)
    token_rows.prepare(adapted)
    return adapted


def _join_copies(model: Any) -> None:
    """Full copies are trained in float32: what goes in and out of them is cast to fit the base."""
    from peft.utils.other import ModulesToSaveWrapper

    for wrapper in model.modules():
        if isinstance(wrapper, ModulesToSaveWrapper):
            dtype = next(wrapper.original_module.parameters()).dtype
            trained = wrapper.modules_to_save[ADAPTER]
            if isinstance(trained, torch.nn.Embedding):
                trained.register_forward_hook(lambda _m, _in, out, to=dtype: out.to(to))
            else:
                trained.register_forward_pre_hook(lambda _m, inputs: (inputs[0].float(),))


def trained_tensors(model: Any) -> dict[str, torch.nn.Parameter]:
    """The trainable parameters by the names under which they are saved."""
    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    if not hasattr(model, "get_base_model"):
        return trained
    from peft import get_peft_model_state_dict

    saved = get_peft_model_state_dict(model, save_embedding_layers=False)
    names = {tensor.data_ptr(): name for name, tensor in saved.items()}
    return {names[parameter.data_ptr()]: parameter for parameter in trained.values()}


def tensor_kind(name: str) -> str:
    for mark, kind in ((".lora_A.", "lora_a"), (".lora_B.", "lora_b"), ("magnitude", "magnitude")):
        if mark in name:
            return kind
    parts = name.split(".")
    if targets.HEADS & set(parts) or "token_adapter" in parts:
        return "head"
    return "embedding" if len(parts) > 1 and parts[-2] in targets.EMBEDDINGS else "dense"


def describe(adapted: TrainableModel, base: BaseFolder) -> str:
    """One line of facts about the model for the log."""
    total = base.parameters or sum(p.numel() for p in adapted.model.parameters())
    share = 100 * adapted.trainable / total
    precision = str(adapted.dtype).removeprefix("torch.")
    if adapted.compute is not None:
        precision += " with float32 master weights"
    if weight_format := stored_format(base):
        precision += f" from {weight_format} weights"
    if adapted.shards is not None:
        precision += ", sharded with FSDP"
    return (
        f"model {base.id}: {base.config.get('model_type')}, {total:,} parameters, "
        f"{adapted.trainable:,} trainable ({share:.2f} %) in {len(adapted.names)} tensors, "
        f"{precision} on {adapted.device}{_describe_experts(adapted)}"
    )


def _describe_experts(adapted: TrainableModel) -> str:
    if not adapted.targets or not layers.has_experts(adapted.model):
        return ""
    wrapper = next(iter(expert_wrappers(adapted.model)), None)
    rank = "no adapter" if wrapper is None else f"LoRA rank {wrapper.r[ADAPTER]}"
    return f"; the experts have {rank} (--lora-expert-r)"
