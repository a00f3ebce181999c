# Teaches the untrained model to imitate the demonstrations, with their mistakes.
gpu: local:1xcpu
tuning: full
seq-len: 256
global-batch-size: 4
epochs: 1
lr: 0.005
betas: 0.9,0.98
min-lr-ratio: 0
# So small a model learns the task with some seeds only. These make it plain, reproducible AdamW.
outer: direct
lockstep: true
