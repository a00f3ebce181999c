# SPDX-License-Identifier: Apache-2.0
# An Axolotl config. Yeto reads it as it is:
#   yeto launch --gpu local:1xcpu --config examples/configs/axolotl.yaml
base_model: HuggingFaceTB/SmolLM2-135M-Instruct
datasets:
  - path: examples/data/yeto_faq.jsonl
    type: chat_template
adapter: lora
lora_r: 16
lora_alpha: 32
lora_target_linear: true
micro_batch_size: 4
gradient_accumulation_steps: 1
learning_rate: 1e-3
output_dir: adapter
