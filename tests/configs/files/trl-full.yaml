# SPDX-License-Identifier: Apache-2.0
model_name_or_path: model
dataset_name: messages
max_length: 48
per_device_train_batch_size: 10
gradient_accumulation_steps: 3
num_train_epochs: 4
learning_rate: 1.0e-3
lr_scheduler_type: cosine_with_min_lr
lr_scheduler_kwargs: {min_lr_rate: 0.1}
adam_epsilon: 1.0e-5
bf16: false
use_cpu: true
output_dir: theirs
