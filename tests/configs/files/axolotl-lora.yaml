# SPDX-License-Identifier: Apache-2.0
base_model: model
datasets:
  - path: data/tasks.jsonl
    type: alpaca
    split: train[10%:90%]
val_set_size: 0.15
seed: 7
adapter: lora
lora_r: 4
lora_alpha: 6
lora_target_linear: true
lora_mlp_kernel: false  # These need a GPU.
lora_qkv_kernel: false
lora_o_kernel: false
micro_batch_size: 2
gradient_accumulation_steps: 2
num_epochs: 2
learning_rate: 2e-3
warmup_ratio: 0.1
wandb_entity:
dataset_num_proc: 1
output_dir: theirs
