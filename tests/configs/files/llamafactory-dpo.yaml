# SPDX-License-Identifier: Apache-2.0
model_name_or_path: model
do_train: true
stage: dpo
dataset: pairs
template: chatml
lora_target: q_proj,up_proj
val_size: 0.1
pref_beta: 0.2
num_train_epochs: 2.0
lr_scheduler_type: constant_with_warmup
warmup_steps: 3
report_to: none
output_dir: theirs
