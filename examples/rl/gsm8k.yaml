# GRPO with LoRA on GSM8K, on one GPU of 80 GB:
#   yeto launch --config examples/rl/gsm8k.yaml --output ./policy
# Its plan and memory are checked on the simulated GPU. It has not run on a real one, and its
# settings are not tuned. For a cloud, add for example --gpu aws:8xh100.
training-mode: rl
gpu: local:1xh100
model: Qwen/Qwen3-8B
data: ["openai/gsm8k#config=main,split=train"]
val-data: ["openai/gsm8k#config=main,split=test"]
reward-function: [math]

# The questions are plain strings. To train with thinking, remove template-arg and the response limit.
rl-prompt-format: chat
template-arg: [enable_thinking=false]
rollout-max-prompt-len: 512
rollout-max-response-len: 1024

rollout-batch-size: 32
n-samples-per-prompt: 8
total-steps: 200

# Greedy accuracy on the whole test split.
eval-rows: 2000
rl-eval-every: 20
rl-eval-temperature: 0
