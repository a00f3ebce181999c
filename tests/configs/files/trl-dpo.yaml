# SPDX-License-Identifier: Apache-2.0
model_name_or_path: model
dataset_name: preferences
beta: 0.3
use_peft: true
lora_r: 4
lora_target_modules: all-linear
use_cpu: true
output_dir: theirs
