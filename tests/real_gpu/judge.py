# SPDX-License-Identifier: Apache-2.0
"""Transformers and PEFT as the judge: eager attention and experts, one row at a time."""

import json
import statistics
from pathlib import Path

import peft
import torch
import transformers
from torch.nn import functional

DEVICE = "cuda" if torch.cuda.device_count() else "cpu"  # This does not start CUDA before a fork.
LOSS_ERROR = 0.005
# A tensor's gradient may be so many times as far from float32 as Transformers' own is in bf16.
_ROUNDING_FACTOR = 4
_NORM_ERROR = 0.01
_TELLING_LIMIT = 0.7  # With a wider limit, a wrong gradient could pass.
_DPO_BETA = 0.1


def load(base, result=None, dtype=torch.float32, nf4=False):
    """`result` is the folder of an adapter or of a whole model."""
    is_adapter = result and Path(result, "adapter_config.json").exists()
    model = transformers.AutoModelForCausalLM.from_pretrained(
        base if is_adapter or not result else result,
        dtype=dtype,
        device_map=DEVICE,
        attn_implementation="eager",
        experts_implementation="eager",
        use_kernels=False,
    )
    if nf4:
        _round_to_nf4(model.model.layers)
    if is_adapter:
        model = peft.PeftModel.from_pretrained(model, result, is_trainable=True)
    return model.eval()


def _round_to_nf4(layers):
    from bitsandbytes.functional import dequantize_4bit, quantize_4bit

    for layer in layers.modules():
        if isinstance(layer, torch.nn.Linear):
            codes = quantize_4bit(layer.weight.data, compress_statistics=True, quant_type="nf4")
            layer.weight.data.copy_(dequantize_4bit(*codes))


def read_rows(path, base):
    """Each row as a list of sequences: one, or the chosen and the rejected one. A sequence is its
    tokens, and the place of the first that is trained."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)

    def sequence(messages):
        prompt = tokenizer.apply_chat_template(messages[:-1], add_generation_prompt=True).input_ids
        answer = tokenizer(messages[-1]["content"] + tokenizer.eos_token).input_ids
        return prompt + answer, len(prompt)

    def sequences(row):
        if "input_ids" in row:
            return [(row["input_ids"], 1)]
        if "messages" in row:
            return [sequence(row["messages"])]
        return [sequence(row["prompt"] + row[side]) for side in ("chosen", "rejected")]

    return [sequences(json.loads(line)) for line in Path(path).read_text().splitlines()]


def _summed_loss(model, sequence):
    ids, first = torch.tensor(sequence[0], device=DEVICE), sequence[1]
    with torch.autocast(DEVICE, torch.bfloat16, enabled=model.dtype == torch.bfloat16):
        logits = model(input_ids=ids[None], use_cache=False).logits[0, first - 1 : -1]
    return functional.cross_entropy(logits.float(), ids[first:], reduction="sum")


def _loss_parts(model, rows):
    """What each row adds to the mean loss, which for pairs is DPO's."""
    targets = sum(len(ids) - first for row in rows for ids, first in row)
    for row in rows:
        if len(row) == 1:
            yield _summed_loss(model, row[0]) / targets
            continue
        with torch.no_grad(), model.disable_adapter():
            reference = _summed_loss(model, row[1]) - _summed_loss(model, row[0])
        margin = _summed_loss(model, row[1]) - _summed_loss(model, row[0]) - reference
        yield -functional.logsigmoid(_DPO_BETA * margin) / len(rows)


@torch.no_grad()
def loss(model, rows):
    return float(sum(_loss_parts(model, rows)))


def gradient(model, rows):
    """The loss, and the gradient of each trained tensor."""
    model.zero_grad()
    total = 0.0
    for part in _loss_parts(model, rows):
        part.backward()
        total += part.item()
    return total, {
        name: torch.zeros_like(one) if one.grad is None else one.grad.float()
        for name, one in trained(model).items()
    }


def trained(model):
    return {name: one for name, one in model.named_parameters() if one.requires_grad}


def norm(tensors):
    return float(torch.stack([one.norm() for one in tensors.values()]).norm())


def check_loss(found, expected, limit=LOSS_ERROR):
    assert abs(found / expected - 1) <= limit, f"the loss is {found}, and the judge has {expected}"


def gradient_errors(found, exact, rounded):
    """Of the tensor that is worst: its name, its relative error and its limit. `exact` is the
    judge's gradient in float32, and `rounded` that in bf16."""
    floor = 1e-3 * statistics.median(float(one.norm()) for one in exact.values())

    def errors(other):
        return {
            name: float((other[name] - one).norm().nan_to_num(torch.inf) / max(one.norm(), floor))
            for name, one in exact.items()
        }

    ours, theirs = errors(found), errors(rounded)
    usual = statistics.median(theirs.values())
    assert _ROUNDING_FACTOR * usual <= _TELLING_LIMIT, f"bf16 alone gives an error of {usual}"
    limits = {name: _ROUNDING_FACTOR * max(error, usual) for name, error in theirs.items()}
    worst = max(ours, key=lambda name: ours[name] / limits[name])
    return worst, ours[worst], limits[worst]


def norm_limit(exact, rounded):
    """For the relative error of the whole gradient's norm."""
    errors = {name: rounded[name] - one for name, one in exact.items()}
    return max(_NORM_ERROR, norm(errors) / norm(exact))
