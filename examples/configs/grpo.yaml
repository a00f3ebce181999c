# A GRPO config for open-r1's script, small enough for a CPU. See docs/rl/from_trl.md.
model_name_or_path: HuggingFaceTB/SmolLM2-135M-Instruct
dataset_name: examples/rl/problems.jsonl
dataset_prompt_column: problem
system_prompt: "Think step by step, and put your final answer within \\boxed{}."
reward_funcs: [accuracy, reasoning_steps, repetition_penalty]
reward_weights: [1.0, 0.2, 0.5]
use_peft: true
num_generations: 4
per_device_train_batch_size: 1
gradient_accumulation_steps: 8
max_completion_length: 64
learning_rate: 1.0e-4
max_steps: 3
output_dir: grpo-adapter
