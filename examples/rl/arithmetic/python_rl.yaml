# GRPO with LoRA and a Python tool. The small model needs a higher rate than the default.
training-mode: rl
gpu: local:1xcpu
rollout-batch-size: 4
n-samples-per-prompt: 8
rollout-max-response-len: 64
total-steps: 20
lr: 0.001
warmup-steps: 0
