# SPDX-License-Identifier: Apache-2.0
base_model: model
rl: dpo
datasets:
  - path: data/pairs.jsonl
    type: chatml.intel
adapter: lora
lora_r: 2
lora_alpha: 8
lora_target_modules: [k_proj, down_proj]
micro_batch_size: 4
gradient_accumulation_steps: 1
learning_rate: 1e-4
lr_scheduler: linear
warmup_steps: 3
dataset_num_proc: 1
output_dir: theirs
