# GRPO with LoRA. The small model needs a higher rate than the default.
training-mode: rl
gpu: local:1xcpu
rollout-batch-size: 8
n-samples-per-prompt: 8
rollout-max-response-len: 192
total-steps: 40
lr: 0.0003
rl-eval-every: 40
rl-eval-samples: 1
