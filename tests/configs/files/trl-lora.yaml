# SPDX-License-Identifier: Apache-2.0
model_name_or_path: model
datasets:
  - path: json
    data_files: data/completions.jsonl
    split: train[-25:]
use_peft: true
lora_modules_to_save: [lm_head]
warmup_steps: 0.2
use_cpu: true
output_dir: theirs
