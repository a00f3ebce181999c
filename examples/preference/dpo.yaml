# DPO on two islands of this machine. From the top of the repository:
#   yeto launch --config examples/preference/dpo.yaml --output ./adapter
training-mode: dpo
gpu: 2*local:1xcpu
model: HuggingFaceTB/SmolLM2-135M-Instruct
data: [examples/preference/pairs.jsonl]
val-data: [examples/preference/pairs_heldout.jsonl]
epochs: 1
eval-every: 25%
lr: 5e-4  # The default is for thousands of pairs with longer answers.
