# SmolVLM on the pictures of parcels.py, on one CPU.
model: HuggingFaceTB/SmolVLM-256M-Instruct
gpu: local:1xcpu
image-max-tokens: 64  # One tile for each picture, instead of up to 17.
seq-len: 384
global-batch-size: 1
epochs: 3
lr: 0.001
