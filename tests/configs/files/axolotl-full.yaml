# SPDX-License-Identifier: Apache-2.0
base_model: model
chat_template: chatml
datasets:
  - path: data/chats.jsonl
    type: chat_template
    field_messages: dialogue
    message_property_mappings: {role: from, content: value}
  - path: data/tasks.jsonl
    split: train[:10]
    type:
      system_prompt: "Count, please. "
      format: "[Q] {instruction}, {input} [A]"
      no_input_format: "[Q] {instruction} [A]"
micro_batch_size: 40
gradient_accumulation_steps: 1
num_epochs: 5
learning_rate: 1e-3
cosine_min_lr_ratio: 0.2
weight_decay: 0.5
adam_epsilon: 1e-4
adam_beta2: 0.95
bf16: false
dataset_num_proc: 1
output_dir: theirs
