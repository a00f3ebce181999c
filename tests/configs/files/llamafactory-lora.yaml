# SPDX-License-Identifier: Apache-2.0
model_name_or_path: model
do_train: true
dataset: tasks, chats
template: qwen
max_samples: 21
lora_rank: 4
per_device_train_batch_size: 1
gradient_accumulation_steps: 8
lr_scheduler_type: cosine
warmup_ratio: 0.1
report_to: none
output_dir: theirs
