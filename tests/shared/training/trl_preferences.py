# SPDX-License-Identifier: Apache-2.0
"""Writes TRL's loss and gradients for the cases of test_preference.py. It runs in TRL's Python."""

import sys

import torch
from datasets import Dataset
from peft import PeftModel
from transformers import AutoModelForCausalLM, PreTrainedTokenizerFast
from trl import DPOConfig, DPOTrainer, KTOConfig, KTOTrainer, SFTConfig, SFTTrainer
from trl.experimental.cpo import CPOConfig, CPOTrainer
from trl.experimental.orpo import ORPOConfig, ORPOTrainer

ON_CPU = {"use_cpu": True, "bf16": False, "report_to": "none"}


def with_neftune(base, ids, policy, settings):
    """Trainers add the noise only inside `train`, so this takes one step of SGD at rate 1."""
    model = AutoModelForCausalLM.from_pretrained(base, dtype="float32")
    model.get_input_embeddings().register_forward_pre_hook(lambda *_: torch.manual_seed(0) and None)
    model.load_state_dict(policy, strict=False)
    one_step = {"max_steps": 1, "optim": "sgd", "learning_rate": 1, "max_grad_norm": 0}
    config = SFTConfig(**ON_CPU, **one_step, **settings, save_strategy="no")
    data = Dataset.from_list([{"input_ids": ids}])
    tokenizer = PreTrainedTokenizerFast.from_pretrained(base)
    loss = SFTTrainer(model, config, train_dataset=data, processing_class=tokenizer).train()
    steps = [(before - model.get_parameter(name)).flatten() for name, before in policy.items()]
    return loss.training_loss, torch.cat(steps).detach()


def compute(base, parent, rows, policy, settings):
    if "neftune_noise_alpha" in settings:
        return with_neftune(base, rows, policy, settings)
    model, reference = (AutoModelForCausalLM.from_pretrained(base, dtype="float32") for _ in "ab")
    if parent:
        model, reference = PeftModel.from_pretrained(model, parent, is_trainable=True), None
    config, kind = (KTOConfig, KTOTrainer) if "label" in rows[0] else (DPOConfig, DPOTrainer)
    if settings.get("loss_type") == "simpo":
        config, kind = CPOConfig, CPOTrainer
    elif settings.get("loss_type") == "orpo":
        config, kind, settings = ORPOConfig, ORPOTrainer, {"beta": settings["beta"]}
    references = [reference] if kind in (DPOTrainer, KTOTrainer) else []
    sizes = {f"per_device_{name}_batch_size": len(rows) for name in ("train", "eval")}
    data = Dataset.from_list(rows)
    trainer = kind(
        model,
        *references,
        config(**ON_CPU, **sizes, **settings),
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
