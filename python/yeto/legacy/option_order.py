# SPDX-License-Identifier: Apache-2.0
"""The positional arguments of `Options` in each release. Later flags are given by name."""

_FIRST = """
    model model_revision recipe seq_len overlong packing pack_lookahead epoch_rows batch_tokens
    loader_threads micro_batch_size grad_accum tuning base_quantization nf4_double lora_r lora_alpha
    lora_dropout lora_targets rslora dora train_modules untie gradient_checkpointing
    attention_backend kernel_backend loss_chunk trust_remote_code optimizer inner_lr weight_decay
    betas clip schedule warmup min_lr_ratio decay_share epochs tokens local_steps snapshot_every
    snapshot_keep snapshot_store preempt_grace resume_from allow_weights_only ranks shard seed
    deterministic dtype device threads fragments fragment_pattern matrix_merge syncer run_id seat
    seats token_file tls_cert tls_key tls_ca insecure streams max_alone run_dir out_dir log_every
    eval_rows eval_every early_stop eval_worker keep_best sample_prompt nan_policy device_text check
""".split()
_SECOND = """
    model recipe model_revision resume_from allow_weights_only epoch_rows seq_len overlong packing
    pack_lookahead tuning base_quantization nf4_double lora_r lora_alpha lora_dropout lora_targets
    rslora dora train_modules untie micro_batch_size grad_accum batch_tokens loader_threads
    optimizer inner_lr weight_decay betas clip schedule warmup warmup_steps min_lr_ratio decay_share
    dtype gradient_checkpointing attention_backend kernel_backend loss_chunk trust_remote_code
    device island_backend ranks tensor_parallel pipeline_parallel expert_parallel shard seed
    deterministic nan_policy epochs tokens local_steps eval_rows eval_every early_stop eval_worker
    keep_best sample_prompt log_every training_mode rl_backend rl_backend_arg rl_trainer_python
    rl_algorithm rl_algorithm_spec rl_loss_function rl_kl_coef rollout_batch_size
    n_samples_per_prompt rl_mini_batches rl_update_epochs rl_max_policy_age rl_stale_groups
    rl_mismatch rl_mismatch_limit rl_no_variance_rounds rl_eval_every rl_eval_samples
    reward_function reward_weights reward_workers reward_timeout reward_memory_limit reward_env
    reward_max_failures rollout_engine rollout_python rollout_url rollout_engine_arg
    rollout_num_gpus_per_engine rollout_memory_fraction rollout_concurrency rollout_max_prompt_len
    rollout_max_response_len rollout_temperature rollout_top_p rollout_top_k rl_prompt_format
    custom_agent_function_path rl_env rl_max_turns rl_episode_timeout rl_rollout_gpus
    rl_rollout_fleet rl_elastic rl_sync_mode rl_store rl_cut_every rl_spool_limit rl_keep_samples
    rl_release_format rl_full_release_every rl_keep_releases rl_rounds rl_trainer_seat
    rollout_device trainer_remote trainer_shape rollout_remote model_kind diffusion_adapter
    resolution height width bucket_by_shape resize_mode num_frames fps frame_extraction first_frame
    instance_prompt trigger_word image_column prompt_column control_column caption_dropout
    timestep_sampling flow_shift diffusion_loss_weighting diffusion_min_snr_gamma training_guidance
    cache_latents cache_text_embeds sample_every sample_steps sample_guidance fragments
    fragment_pattern matrix_merge streams max_alone snapshot_every snapshot_keep snapshot_store
    preempt_grace check out_dir run_dir threads syncer run_id seat seats token_file tls_cert tls_key
    tls_ca insecure device_text
""".split()


def option_order(count: int) -> list[str]:
    """Both releases required all their arguments, so the number of arguments tells them apart."""
    return _FIRST if count == len(_FIRST) else _SECOND
