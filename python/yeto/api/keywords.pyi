# SPDX-License-Identifier: Apache-2.0
"""Generated from the flag table by `make docs`."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from os import PathLike
from typing import Any, Literal, TypedDict

type Text = str | float | PathLike[str]

class LaunchFlags(TypedDict, total=False):
    gpu: Text | Sequence[Text] | None
    cluster_prefix: Text | None
    name: Text | None
    notify: Text | None
    resume_run: Text | None
    yes: bool | None
    model: Text | None
    model_revision: Text | None
    output: Text | None
    hf_public: bool | None
    hf_replace: bool | None
    signing_key: Text | None
    resume_from: Text | None
    branch_from: Text | None
    base_tokenizer: bool | None
    repaired_digest: Text | Sequence[Text] | Mapping[str, Any] | None
    allow_weights_only: bool | None
    upgraded: Text | Sequence[Text] | Mapping[str, Any] | None
    adapter_sha256: Text | None
    adapter_signer: Text | None
    data: Text | Iterable[Any] | None
    data_format: (
        Literal["auto", "openai", "sharegpt", "alpaca", "prompt-completion", "text", "tokens"]
        | None
    )
    data_columns: Text | Sequence[Text] | Mapping[str, Any] | None
    data_revision: Text | None
    max_rows: int | None
    epoch_rows: int | None
    max_row_bytes: float | str | None
    dedup: Literal["off", "row", "prompt"] | None
    lossy: bool | None
    keep_empty: bool | None
    strict: bool | None
    accept_inputs: bool | None
    max_dropped: float | str | None
    val_data: Text | Iterable[Any] | None
    val_rows: int | None
    val_fraction: float | None
    val_seed: int | None
    train_on: Literal["assistant", "last", "all"] | None
    reasoning: Literal["template", "strip", "keep", "expand"] | None
    train_reasoning: Literal["yes", "no"] | None
    train_tool_calls: Literal["yes", "no"] | None
    chat_template: Text | None
    prompt_format: Literal["auto", "chat", "text"] | None
    system_prompt: Text | None
    special_token: Text | Sequence[Text] | Mapping[str, Any] | None
    conventions: Literal["axolotl", "llama-factory", "trl"] | None
    template_arg: Text | Sequence[Text] | Mapping[str, Any] | None
    allow_special_tokens: bool | None
    assistant_mask_mode: Literal["auto", "native", "spans"] | None
    seq_len: int | None
    max_length: int | None
    overlong: Literal["drop", "parts", "left", "right", "turns", "split", "error"] | None
    packing: Literal["auto", "on", "off"] | bool | None
    image_max_tokens: int | None
    image_max_pixels: int | None
    image_folder: Text | Sequence[Text] | None
    media_dir: Text | Sequence[Text] | None
    image_root: Text | Sequence[Text] | None
    allow_image_urls: bool | None
    train_vision: Literal["projector", "all"] | None
    stream_workers: int | Literal["auto"] | None
    cache_dir: Text | None
    cache_store: Text | None
    cache_max: float | str | None
    tuning: Literal["lora", "full"] | None
    parameter_mode: Literal["lora", "full"] | None
    base_quantization: Literal["none", "nf4"] | None
    load_in_4bit: bool | None
    nf4_double: Literal["on", "off"] | bool | None
    nf4_experts: Literal["on", "off"] | bool | None
    lora_r: int | None
    lora_rank: int | None
    network_dim: int | None
    lora_alpha: float | None
    network_alpha: float | None
    lora_dropout: float | None
    lora_targets: Text | Sequence[Text] | None
    target_modules: Text | Sequence[Text] | None
    lora_target_modules: Text | Sequence[Text] | None
    lora_expert_r: int | Literal["auto", "peft", "axolotl", "axolotl-mlp"] | None
    rslora: bool | None
    dora: bool | None
    train_modules: Text | Sequence[Text] | None
    allow_unused_tensors: bool | None
    freeze_stop_tokens: bool | None
    untie: bool | None
    micro_batch_size: int | Literal["auto"] | None
    grad_accum: int | Literal["auto"] | None
    gradient_accumulation_steps: int | Literal["auto"] | None
    batch_tokens: float | str | None
    global_batch_size: int | None
    batch_examples: int | None
    min_global_batch_size: int | None
    optimizer: Literal["adamw", "adamw-8bit", "sgd", "muon"] | None
    inner_lr: float | Literal["auto"] | None
    learning_rate: float | Literal["auto"] | None
    lr: float | Literal["auto"] | None
    lr_scale: float | None
    weight_decay: float | Literal["auto"] | None
    betas: float | str | Sequence[float | str] | None
    adam_epsilon: float | None
    clip: float | None
    max_grad_norm: float | None
    neftune_noise_alpha: float | None
    schedule: Literal["cosine", "linear", "constant", "wsd"] | None
    lr_scheduler_type: (
        Literal["cosine", "linear", "constant", "wsd", "constant_with_warmup", "cosine_with_min_lr"]
        | None
    )
    warmup: float | str | None
    warmup_ratio: float | None
    warmup_steps: int | None
    min_lr_ratio: float | None
    decay_share: float | str | None
    dtype: Literal["auto", "fp32", "bf16", "fp16"] | None
    gradient_checkpointing: Literal["auto", "on", "off"] | bool | None
    activation_offload: Literal["auto", "on", "off"] | bool | None
    tiled_mlp: Literal["auto", "on", "off"] | bool | None
    context_parallel: int | Literal["auto"] | None
    memory_limit: float | str | Literal["auto"] | None
    fast_paths: Literal["auto", "off"] | None
    attention_backend: Literal["auto", "sdpa", "flash-attn-2", "flex"] | None
    kernel_backend: Literal["auto", "native", "liger"] | None
    torch_compile: bool | None
    loss_chunk: float | str | Literal["auto"] | None
    trust_remote_code: bool | None
    device: Literal["auto", "cpu", "cuda", "npu"] | None
    island_backend: Text | None
    ranks: int | None
    tensor_parallel: int | None
    pipeline_parallel: int | None
    expert_parallel: int | None
    shard: Literal["auto", "ddp", "fsdp"] | None
    seed: int | None
    deterministic: bool | None
    nan_policy: Literal["skip", "stop"] | None
    total_steps: int | None
    epochs: float | Literal["auto"] | None
    num_train_epochs: float | Literal["auto"] | None
    max_train_epochs: float | Literal["auto"] | None
    tokens: float | str | None
    local_steps: int | None
    max_steps: int | None
    max_train_steps: int | None
    eval_rows: int | None
    eval_every: float | str | Literal["auto"] | None
    eval_steps: float | None
    best_metric: Text | None
    early_stop: Text | None
    eval_worker: bool | None
    keep_best: int | None
    load_best_model_at_end: bool | None
    save_steps: float | None
    save_every_n_steps: float | None
    save_epochs: float | None
    save_every_n_epochs: float | None
    save_total_limit: int | None
    sample_prompt: Text | None
    log_every: int | Literal["auto"] | None
    training_mode: Literal["sft", "dpo", "kto", "rl"] | None
    beta: float | None
    loss_type: (
        Literal["sigmoid", "sigmoid_norm", "ipo", "sft", "simpo", "orpo"]
        | Sequence[Literal["sigmoid", "sigmoid_norm", "ipo", "sft", "simpo", "orpo"]]
        | None
    )
    loss_weights: Text | Sequence[Text] | None
    simpo_gamma: float | None
    desirable_weight: float | None
    undesirable_weight: float | None
    rl_backend: Literal["auto", "miles", "verl", "native"] | None
    rl_backend_arg: Text | Sequence[Text] | None
    rl_trainer_python: Text | None
    rl_algorithm: (
        Literal["grpo", "dr_grpo", "dapo", "rloo", "reinforce_pp", "gspo", "cispo", "ppo"] | None
    )
    rl_algorithm_spec: Text | None
    rl_loss_function: Text | Callable[..., Any] | None
    custom_loss_function_path: Text | Callable[..., Any] | None
    rl_kl_coef: float | None
    rollout_batch_size: int | None
    n_samples_per_prompt: int | None
    num_generations: int | None
    rl_mini_batches: int | None
    rl_update_epochs: int | None
    rl_max_policy_age: int | Literal["auto"] | None
    rl_stale_groups: Literal["retry", "drop"] | None
    rl_mismatch: Literal["warn", "correct", "stop"] | None
    rl_mismatch_limit: float | Literal["auto"] | None
    rl_no_variance_rounds: int | None
    rl_prompt_sampling: Literal["adaptive", "uniform"] | None
    rl_filter_metric: Text | None
    rl_eval_every: int | None
    rl_eval_samples: int | None
    rl_eval_temperature: float | None
    rl_eval_top_p: float | None
    rl_eval_top_k: int | None
    reward_function: Text | Callable[..., Any] | Sequence[Text | Callable[..., Any]] | None
    reward_weights: Text | Sequence[Text] | None
    rl_limit_reward: float | Literal["auto"] | None
    rl_pass_threshold: float | None
    reward_workers: int | Literal["auto"] | None
    reward_timeout: float | str | None
    reward_memory_limit: float | str | None
    reward_env: Text | Sequence[Text] | None
    sandbox_url: Text | None
    sandbox_fusion_url: Text | None
    requirements: Text | None
    allow_bad_references: bool | None
    reward_max_failures: float | str | None
    teacher: Text | None
    teacher_revision: Text | None
    teacher_coef: float | None
    teacher_island: Text | None
    teacher_url: Text | Sequence[Text] | None
    rollout_engine: Literal["auto", "sglang", "vllm", "hf"] | None
    rollout_python: Text | None
    rollout_url: Text | Sequence[Text] | None
    rollout_engine_arg: Text | Sequence[Text] | None
    rollout_num_gpus_per_engine: int | None
    rollout_memory_fraction: float | Literal["auto"] | None
    sglang_mem_fraction_static: float | Literal["auto"] | None
    rollout_concurrency: int | Literal["auto"] | None
    rollout_max_prompt_len: int | None
    max_prompt_length: int | None
    rollout_max_response_len: int | None
    max_completion_length: int | None
    rollout_stop: Text | Sequence[Text] | None
    rollout_temperature: float | None
    rollout_top_p: float | None
    rollout_top_k: int | None
    rl_prompt_format: Literal["auto", "chat", "text"] | None
    custom_agent_function_path: Text | Callable[..., Any] | None
    custom_generate_function_path: Text | Callable[..., Any] | None
    tool_config_path: Text | None
    rl_agent_address: Text | None
    rl_env: Text | Callable[..., Any] | None
    rl_env_arg: Text | Sequence[Text] | Mapping[str, Any] | None
    rl_keep_reasoning: bool | None
    rl_max_turns: int | None
    rl_episode_timeout: float | str | None
    rl_rollout_gpus: int | None
    rl_rollout_fleet: Text | Sequence[Text] | None
    rl_elastic: bool | None
    rl_sync_mode: Literal["async", "strict"] | None
    rl_store: Text | None
    rl_cut_every: int | None
    rl_spool_limit: float | str | None
    rl_keep_samples: bool | None
    rl_release_format: Literal["auto", "adapter", "delta", "full"] | None
    rl_full_release_every: int | None
    rl_keep_releases: int | None
    model_kind: Literal["causal-lm", "diffusion"] | None
    diffusion_adapter: Text | None
    model_file: Text | Sequence[Text] | None
    resolution: Text | Sequence[Text] | None
    height: int | None
    width: int | None
    bucket_by_shape: bool | None
    resize_mode: Literal["crop", "stretch"] | None
    num_frames: int | None
    fps: float | None
    frame_extraction: Literal["head", "chunk", "uniform"] | None
    first_frame: bool | None
    instance_prompt: Text | None
    trigger_word: Text | None
    image_column: Text | None
    video_column: Text | None
    prompt_column: Text | None
    caption_column: Text | None
    control_column: Text | None
    alpha_mask: bool | None
    flip_aug: bool | None
    shuffle_caption: bool | None
    shuffle_tokens: bool | None
    keep_tokens: int | None
    max_token_length: Literal["75", "150", "225", "300"] | None
    clip_skip: int | None
    noise_offset: float | None
    prior_loss_weight: float | None
    caption_dropout: float | None
    caption_dropout_rate: float | None
    timestep_sampling: Literal["auto", "uniform", "logit-normal"] | None
    flow_shift: float | Literal["auto"] | None
    discrete_flow_shift: float | Literal["auto"] | None
    noise_range: Text | None
    denoiser: Literal["high-noise", "low-noise"] | None
    weight_offload: Literal["auto", "on", "off"] | bool | None
    prediction_type: Literal["epsilon", "v_prediction"] | None
    zero_terminal_snr: bool | None
    training_adapter: Text | None
    diffusion_loss_weighting: Literal["none", "min-snr"] | None
    diffusion_min_snr_gamma: float | None
    training_guidance: float | None
    cache_latents: bool | None
    cache_text_embeds: bool | None
    sample_every: float | str | None
    sample_steps: int | None
    sample_guidance: float | None
    exchange: Literal["auto", "weights", "gradients", "none"] | None
    fragments: int | None
    matrix_merge: Literal["rda", "avg"] | None
    streams: int | None
    wan_streams: int | None
    max_alone: float | None
    sync_interval_steps: int | None
    pipeline: int | None
    quorum: int | Literal["auto", "all"] | None
    start_quorum: int | None
    start_timeout: float | None
    round_timeout: float | None
    min_round_ms: float | None
    grace_ms: float | Literal["auto"] | None
    lease_ms: int | None
    outer: Literal["auto", "nesterov", "sgd", "direct"] | None
    outer_lr: float | None
    outer_momentum: float | None
    weights: Literal["tokens2", "tokens", "equal"] | None
    correction: Literal["none", "heloco"] | None
    delta_correction: Literal["none", "heloco"] | None
    max_lag: int | None
    wire_dtype: Literal["auto", "f32", "bf16", "q4", "q2"] | None
    merge_alpha: float | None
    delta_reference: Literal["raw", "blended"] | None
    lockstep: bool | None
    roster: Literal["open", "fixed"] | None
    data_sharding: Literal["auto", "lease", "static"] | None
    durability: Literal["auto", "commit", "interval"] | None
    checkpoint_every: float | None
    checkpoint_copy: Text | None
    http: Text | None
    final_timeout: float | None
    recover_timeout: float | None
    max_recoveries: int | None
    island_relaunch: bool | None
    stall_timeout: float | None
    setup_timeout: float | None
    snapshot_every: float | None
    snapshot_keep: int | None
    snapshot_store: Text | None
    rl_checkpoint_store: Text | None
    discard_checkpoint: bool | None
    preempt_grace: float | None
    controller: Literal["auto", "head", "local", "slurm"] | None
    controller_job: Text | None
    temporary_bucket: bool | None
    control_store: Text | None
    syncer_public_addr: Text | None
    external_learners: int | None
    min_islands: int | None
    keep: bool | None
    keep_abandoned: bool | None
    retry_until_up: bool | None
    offer_timeout: float | None
    controller_poll: float | None
    orphan_timeout: float | None
    disk_size: int | Literal["auto"] | None
    syncer_memory: int | Literal["auto"] | None
    syncer_instance_type: Text | None
    learner_cpus: int | None
    learner_instance_type: Text | None
    learner_image: Text | Sequence[Text] | None
    model_store: Text | None
    env: Text | Sequence[Text] | Mapping[str, Any] | None
    modal_gpu_exact: bool | None
    modal_retries: int | None
    modal_timeout_s: int | None
    wandb: bool | None
    wandb_project: Text | None
    wandb_entity: Text | None
    wandb_mode: Literal["online", "offline"] | None
    tensorboard: bool | None
    budget: float | None
    flops: float | None
    objective: Literal["auto", "cost", "time", "tflops", "worth"] | None
    max_hours: float | None
    max_cost: float | Literal["none"] | None
    price_margin: float | None
    head_cost: float | None
    max_islands: int | None
    max_nodes: int | None
    risk: float | None
    weights_gb: float | None
    clouds: Text | Sequence[Text] | None
    regions: Text | Sequence[Text] | None
    gpus: Text | Sequence[Text] | None
    spot: bool | None
    on_demand: bool | None
    accept_price: bool | None
    min_score: int | None
    skip_capacity_check: bool | None
    strict_capacity_check: bool | None
    offline: bool | None
    cache: bool | None
    syncer_region: Text | None
    uplink: float | None
    downlink: float | None
    rtt: float | None
    config: Text | Sequence[Text] | None
    ignore_key: Text | Sequence[Text] | None

class ShapeFlags(LaunchFlags, total=False):
    actor_gpus: int | None
    actor_nodes: int | None
    rollout_num_gpus: int | None
    top: int | None

class MergeFlags(TypedDict, total=False):
    version: int | Literal["last", "best"] | None
    base: Text | None
    dtype: Literal["auto", "bf16", "fp16", "fp32"] | None
    rounding: Literal["auto", "nearest", "stochastic"] | None
    max_shard: float | str | None
    tied: Literal["untie", "both", "refuse"] | None
    nf4_base: bool | None
    allow_unchanged: bool | None
    resume: bool | None
    check: int | None
    gguf: Text | None
    llama_cpp: Text | None
    gguf_check: int | None
    signing_key: Text | None

class ExportFlags(TypedDict, total=False):
    version: int | Literal["last", "best"] | None
    style: Literal["peft", "mlx"] | None
    to: Text | None
    hf_public: bool | None
    hf_replace: bool | None
    merge: bool | None
    base: Text | None
    dtype: Literal["auto", "bf16", "fp16", "fp32"] | None
    rounding: Literal["auto", "nearest", "stochastic"] | None
    max_shard: float | str | None
    tied: Literal["untie", "both", "refuse"] | None
    nf4_base: bool | None
    resume: bool | None
    signing_key: Text | None

class EvalFlags(TypedDict, total=False):
    data_format: (
        Literal["auto", "openai", "sharegpt", "alpaca", "prompt-completion", "text", "tokens"]
        | None
    )
    data_columns: Text | Sequence[Text] | Mapping[str, Any] | None
    data_revision: Text | None
    max_rows: int | None
    max_row_bytes: float | str | None
    dedup: Literal["off", "row", "prompt"] | None
    lossy: bool | None
    keep_empty: bool | None
    accept_inputs: bool | None
    max_dropped: float | str | None
    val_rows: int | None
    val_fraction: float | None
    val_seed: int | None
    train_on: Literal["assistant", "last", "all"] | None
    reasoning: Literal["template", "strip", "keep", "expand"] | None
    train_reasoning: Literal["yes", "no"] | None
    train_tool_calls: Literal["yes", "no"] | None
    chat_template: Text | None
    prompt_format: Literal["auto", "chat", "text"] | None
    system_prompt: Text | None
    special_token: Text | Sequence[Text] | Mapping[str, Any] | None
    conventions: Literal["axolotl", "llama-factory", "trl"] | None
    template_arg: Text | Sequence[Text] | Mapping[str, Any] | None
    allow_special_tokens: bool | None
    image_max_tokens: int | None
    image_max_pixels: int | None
    image_folder: Text | Sequence[Text] | None
    media_dir: Text | Sequence[Text] | None
    image_root: Text | Sequence[Text] | None
    allow_image_urls: bool | None
    dtype: Literal["auto", "fp32", "bf16", "fp16"] | None
    trust_remote_code: bool | None
    reward_function: Text | Callable[..., Any] | Sequence[Text | Callable[..., Any]] | None
    reward_weights: Text | Sequence[Text] | None
    reward_timeout: float | str | None
    reward_memory_limit: float | str | None
    reward_env: Text | Sequence[Text] | None
    sandbox_url: Text | None
    sandbox_fusion_url: Text | None
    requirements: Text | None
    rollout_python: Text | None
    rollout_engine_arg: Text | Sequence[Text] | None
    rollout_num_gpus_per_engine: int | None
    rollout_memory_fraction: float | Literal["auto"] | None
    sglang_mem_fraction_static: float | Literal["auto"] | None
    rollout_concurrency: int | Literal["auto"] | None
    rollout_stop: Text | Sequence[Text] | None
    rl_prompt_format: Literal["auto", "chat", "text"] | None
    version: int | Literal["last", "best"] | None
    base: Text | None
    compare: bool | None
    against: Text | None
    nf4_base: bool | None
    device: Literal["auto", "cpu", "cuda"] | None
    engine: Literal["hf", "vllm", "sglang"] | None
    rollout_engine: Literal["hf", "vllm", "sglang"] | None
    max_new_tokens: int | None
    rollout_max_response_len: int | None
    seq_len: int | None
    rollout_max_prompt_len: int | None
    temperature: float | None
    top_p: float | None
    top_k: int | None
    seed: int | None
    data: Text | Iterable[Any] | None
    data_kind: Literal["auto", "sft", "preference", "prompts"] | None
    loss_only: bool | None
    samples: int | None
    turns: int | None
    examples: int | None
    out: Text | None
    tasks: Text | Sequence[Text] | None
    num_fewshot: int | None
    apply_chat_template: bool | None
    url: Text | None
    api_key_env: Text | None
    served_model: Text | None
    request_timeout: float | str | None

class GenerateFlags(TypedDict, total=False):
    data_format: (
        Literal["auto", "openai", "sharegpt", "alpaca", "prompt-completion", "text", "tokens"]
        | None
    )
    data_columns: Text | Sequence[Text] | Mapping[str, Any] | None
    data_revision: Text | None
    max_rows: int | None
    max_row_bytes: float | str | None
    lossy: bool | None
    max_dropped: float | str | None
    reasoning: Literal["template", "strip", "keep", "expand"] | None
    chat_template: Text | None
    prompt_format: Literal["auto", "chat", "text"] | None
    system_prompt: Text | None
    special_token: Text | Sequence[Text] | Mapping[str, Any] | None
    template_arg: Text | Sequence[Text] | Mapping[str, Any] | None
    allow_special_tokens: bool | None
    image_max_tokens: int | None
    image_max_pixels: int | None
    image_folder: Text | Sequence[Text] | None
    media_dir: Text | Sequence[Text] | None
    image_root: Text | Sequence[Text] | None
    allow_image_urls: bool | None
    dtype: Literal["auto", "fp32", "bf16", "fp16"] | None
    trust_remote_code: bool | None
    rollout_python: Text | None
    rollout_engine_arg: Text | Sequence[Text] | None
    rollout_num_gpus_per_engine: int | None
    rollout_memory_fraction: float | Literal["auto"] | None
    sglang_mem_fraction_static: float | Literal["auto"] | None
    rollout_concurrency: int | Literal["auto"] | None
    rollout_stop: Text | Sequence[Text] | None
    version: int | Literal["last", "best"] | None
    base: Text | None
    nf4_base: bool | None
    device: Literal["auto", "cpu", "cuda"] | None
    engine: Literal["hf", "vllm", "sglang"] | None
    rollout_engine: Literal["hf", "vllm", "sglang"] | None
    max_new_tokens: int | None
    rollout_max_response_len: int | None
    seq_len: int | None
    rollout_max_prompt_len: int | None
    temperature: float | None
    top_p: float | None
    top_k: int | None
    seed: int | None
    column: Text | None
    samples: int | None

class LogsFlags(TypedDict, total=False):
    island: int | None
    stream: (
        Literal["controller", "syncer", "provision", "learner", "all"]
        | Sequence[Literal["controller", "syncer", "provision", "learner", "all"]]
        | None
    )
    since: Text | None
    tail: int | None
    attempt: int | None
    node: int | None
    control_store: Text | None
    config: Text | Sequence[Text] | None
    ignore_key: Text | Sequence[Text] | None
