# SPDX-License-Identifier: Apache-2.0
model_name_or_path: model
do_train: true
finetuning_type: full
dataset: chats
template: qwen3
cutoff_len: 90
per_device_train_batch_size: 30
max_steps: 4
learning_rate: 1.0e-3
weight_decay: 0.5
max_grad_norm: 0.3
report_to: none
output_dir: theirs
