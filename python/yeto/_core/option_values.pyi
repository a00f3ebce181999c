# SPDX-License-Identifier: Apache-2.0
"""The attributes of the learner's `Options`. Generated from the flag table by `make docs`."""

from dataclasses import dataclass
from typing import Any, Literal

from yeto.learner.options import EarlyStop

@dataclass(frozen=True)
class OptionValues:
    model: str
    recipe: dict[str, Any]
    fragment_pattern: str
    pack_lookahead: int
    model_revision: str | None
    resume_from: str | None
    base_tokenizer: bool
    repaired_digest: list[str] | None
    allow_weights_only: bool
    upgraded: list[str] | None
    epoch_rows: int | None
    seq_len: int
    overlong: Literal["drop", "parts", "left", "right", "turns", "split", "error"]
    packing: Literal["auto", "on", "off"]
    train_vision: Literal["projector", "all"] | None
    tuning: Literal["lora", "full"]
    base_quantization: Literal["none", "nf4"]
    nf4_double: bool
    nf4_experts: Literal["on", "off"] | None
    lora_r: int
    lora_alpha: float
    lora_dropout: float
    lora_targets: str
    lora_expert_r: int | str | None
    rslora: bool
    dora: bool
    train_modules: tuple[str, ...]
    allow_unused_tensors: bool
    freeze_stop_tokens: bool
    untie: bool
    micro_batch_size: int | None
    grad_accum: int | None
    batch_tokens: int | None
    global_batch_size: int | None
    batch_examples: int | None
    min_global_batch_size: int | None
    optimizer: Literal["adamw", "adamw-8bit", "sgd", "muon"]
    inner_lr: Any
    lr_scale: float | None
    weight_decay: float
    betas: tuple[float, float]
    adam_epsilon: float | None
    clip: float
    neftune_noise_alpha: float | None
    schedule: Literal["cosine", "linear", "constant", "wsd"]
    warmup: float
    warmup_steps: int | None
    min_lr_ratio: float
    decay_share: float
    dtype: Literal["auto", "fp32", "bf16", "fp16"]
    gradient_checkpointing: Literal["auto", "on", "off"]
    activation_offload: Literal["auto", "on", "off"]
    tiled_mlp: Literal["auto", "on", "off"]
    context_parallel: int | None
    memory_limit: int | None
    fast_paths: Literal["auto", "off"]
    attention_backend: Literal["auto", "sdpa", "flash-attn-2", "flex"]
    kernel_backend: Literal["auto", "native", "liger"]
    torch_compile: bool
    loss_chunk: int | None
    trust_remote_code: bool
    device: str
    island_backend: str
    ranks: int
    tensor_parallel: int
    pipeline_parallel: int
    expert_parallel: int
    shard: Literal["auto", "ddp", "fsdp"]
    seed: int
    deterministic: bool
    nan_policy: Literal["skip", "stop"]
    epochs: Any
    tokens: int | None
    local_steps: int | None
    eval_rows: int
    eval_every: Any
    eval_steps: float | None
    best_metric: str | None
    early_stop: EarlyStop | None
    eval_worker: bool
    keep_best: bool
    load_best_model_at_end: bool
    save_steps: float | None
    save_epochs: float | None
    save_total_limit: int | None
    sample_prompt: str | None
    log_every: int | None
    training_mode: Literal["sft", "dpo", "kto", "rl"]
    beta: float
    loss_type: str
    loss_weights: str | None
    simpo_gamma: float | None
    desirable_weight: float
    undesirable_weight: float
    rl_backend: str
    rl_backend_arg: list[str] | None
    rl_trainer_python: str | None
    rl_algorithm: Literal["grpo", "dr_grpo", "dapo", "rloo", "reinforce_pp", "gspo", "cispo", "ppo"]
    rl_algorithm_spec: str | None
    rl_loss_function: str | None
    rl_kl_coef: float | None
    rollout_batch_size: int
    n_samples_per_prompt: int
    rl_mini_batches: int
    rl_update_epochs: int
    rl_max_policy_age: int
    rl_stale_groups: Literal["retry", "drop"]
    rl_mismatch: Literal["warn", "correct", "stop"]
    rl_mismatch_limit: float | None
    rl_no_variance_rounds: int
    rl_prompt_sampling: Literal["adaptive", "uniform"] | None
    rl_filter_metric: str | None
    rl_eval_every: int
    rl_eval_samples: int
    rl_eval_temperature: float | None
    rl_eval_top_p: float | None
    rl_eval_top_k: int | None
    reward_function: list[str] | None
    reward_weights: str | None
    rl_limit_reward: float | None
    rl_pass_threshold: float | None
    reward_workers: int | None
    reward_timeout: float
    reward_memory_limit: int
    reward_env: list[str] | None
    sandbox_url: str | None
    requirements: str | None
    allow_bad_references: bool
    reward_max_failures: float
    teacher: str | None
    teacher_revision: str | None
    teacher_coef: float | None
    teacher_island: str | None
    teacher_url: list[str] | None
    rollout_engine: Literal["auto", "sglang", "vllm", "hf"]
    rollout_python: str | None
    rollout_url: list[str] | None
    rollout_engine_arg: list[str] | None
    rollout_num_gpus_per_engine: int
    rollout_memory_fraction: float | None
    rollout_concurrency: int | None
    rollout_max_prompt_len: int
    rollout_max_response_len: int
    rollout_stop: list[str] | None
    rollout_temperature: float
    rollout_top_p: float
    rollout_top_k: int
    rl_prompt_format: Literal["auto", "chat", "text"]
    custom_agent_function_path: str | None
    custom_generate_function_path: str | None
    tool_config_path: str | None
    rl_agent_address: str | None
    rl_env: str | None
    rl_env_arg: list[str] | None
    rl_keep_reasoning: bool
    rl_max_turns: int
    rl_episode_timeout: float
    rl_rollout_gpus: int | None
    rl_rollout_fleet: str | None
    rl_elastic: bool
    rl_sync_mode: Literal["async", "strict"]
    rl_store: str | None
    rl_cut_every: int | None
    rl_spool_limit: int
    rl_keep_samples: bool
    rl_release_format: Literal["auto", "adapter", "delta", "full"]
    rl_full_release_every: int
    rl_keep_releases: int
    rl_rounds: int | None
    rl_trainer_seat: int
    rollout_device: Literal["cpu", "cuda"] | None
    trainer_remote: bool
    code_host: Literal["rented", "own"] | None
    trainer_shape: list[str] | None
    teacher_shape: list[str] | None
    rollout_remote: bool
    model_kind: Literal["causal-lm", "diffusion"]
    diffusion_adapter: str | None
    model_file: list[str] | None
    resolution: str | None
    height: int | None
    width: int | None
    bucket_by_shape: bool
    resize_mode: Literal["crop", "stretch"]
    num_frames: int | None
    fps: float | None
    frame_extraction: Literal["head", "chunk", "uniform"]
    first_frame: bool
    instance_prompt: str | None
    trigger_word: str | None
    image_column: str | None
    prompt_column: str | None
    control_column: str | None
    alpha_mask: bool
    flip_aug: bool
    shuffle_caption: bool
    keep_tokens: int | None
    max_token_length: Literal["75", "150", "225", "300"] | None
    clip_skip: int | None
    noise_offset: float | None
    prior_loss_weight: float | None
    caption_dropout: float
    timestep_sampling: Literal["auto", "uniform", "logit-normal"]
    flow_shift: float | None
    noise_range: str | None
    denoiser: Literal["high-noise", "low-noise"] | None
    weight_offload: Literal["auto", "on", "off"]
    prediction_type: Literal["epsilon", "v_prediction"] | None
    zero_terminal_snr: bool
    training_adapter: str | None
    diffusion_loss_weighting: Literal["none", "min-snr"]
    diffusion_min_snr_gamma: float
    training_guidance: float
    cache_latents: bool
    cache_text_embeds: bool
    sample_every: float
    sample_steps: int
    sample_guidance: float | None
    exchange: str | None
    fragments: int
    matrix_merge: Literal["rda", "avg"]
    streams: int
    max_alone: float
    snapshot_every: float
    snapshot_keep: int
    snapshot_store: str | None
    discard_checkpoint: bool
    preempt_grace: float
    check: bool
    sample_rows: bool
    only_data: bool
    out_dir: str
    run_dir: str | None
    threads: int | None
    syncer: str | None
    run_id: str
    seat: int | None
    seats: int
    token_file: str | None
    tls_cert: str | None
    tls_key: str | None
    tls_ca: str | None
    insecure: bool
    device_text: str
