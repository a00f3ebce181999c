# SPDX-License-Identifier: Apache-2.0
"""Writes TRL's loss and gradients for the cases of test_preference.py. It runs in TRL's Python."""

import sys

import torch
from datasets import Dataset
from peft import PeftModel
from transformers import AutoModelForCausalLM, PreTrainedTokenizerFast
from trl import DPOConfig, DPOTrainer, KTOConfig, KTOTrainer


def compute(base, parent, rows, policy, settings):
    model, reference = (AutoModelForCausalLM.from_pretrained(base, dtype="float32") for _ in "ab")
    if parent:
        model, reference = PeftModel.from_pretrained(model, parent, is_trainable=True), None
    config, kind = (KTOConfig, KTOTrainer) if "label" in rows[0] else (DPOConfig, DPOTrainer)
    sizes = {f"per_device_{name}_batch_size": len(rows) for name in ("train", "eval")}
    data = Dataset.from_list(rows)
    trainer = kind(
        model,
        reference,
        config(use_cpu=True, bf16=False, report_to="none", **sizes, **settings),
        train_dataset=data,
        eval_dataset=data,  # It is not shuffled.
        processing_class=PreTrainedTokenizerFast.from_pretrained(base),
    )
    tensors = {name.replace(".default", ""): one for name, one in model.named_parameters()}
    for name, values in policy.items():
        tensors[name].data.copy_(values)
    loss = trainer.compute_loss(trainer.model, trainer.data_collator(list(trainer.eval_dataset)))
    loss.backward()
    return loss.item(), torch.cat([tensors[name].grad.flatten() for name in policy])


if __name__ == "__main__":
    torch.save([compute(*case) for case in torch.load(sys.argv[1])], sys.argv[2])
