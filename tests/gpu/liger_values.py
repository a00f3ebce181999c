# SPDX-License-Identifier: Apache-2.0
"""Liger's real kernels in Triton's interpreter, on tiny models of the families that are named."""

import os
import sys
from pathlib import Path

os.environ["TRITON_INTERPRET"] = "1"

import numpy as np  # noqa: E402
from shared.models.family_fixtures import make_published  # noqa: E402
from shared.models.kernel_fixtures import available  # noqa: E402
from shared.models.model_fixtures import load, make_bin, stir  # noqa: E402
from triton import language  # noqa: E402
from triton.language.extra import libdevice  # noqa: E402
from triton.runtime import autotuner, interpreter  # noqa: E402

from yeto.kernels import norms  # noqa: E402
from yeto.learner.fast_paths import FastPath  # noqa: E402
from yeto.tasks.causal_lm import liger  # noqa: E402
from yeto.tasks.causal_lm.batch import pack  # noqa: E402
from yeto.tasks.causal_lm.loss import TargetLoss  # noqa: E402


def convert(value, others=interpreter._implicit_cvt):
    """The compiler makes tensors of arguments that are floats; the interpreter does not."""
    if not isinstance(value, float):
        return others(value)
    handle = interpreter.TensorHandle(np.array([value], np.float32), language.float32)
    return language.tensor(handle, language.float32)


def gradients(adapted, loss, batch):
    adapted.model.zero_grad()
    loss(batch).backward()
    return np.concatenate([one.grad.flatten() for one in adapted.tensors])


interpreter._implicit_cvt = convert
# The interpreter lacks CUDA's math library.
libdevice.rsqrt = lambda x: 1 / language.sqrt(x)
libdevice.tanh = lambda x: 1 - 2 / (language.exp(2 * x) + 1)
autotuner.Autotuner.prune_configs = lambda tuner, _: tuner.configs[:1]
autotuner.Autotuner._bench = lambda *_, **__: [0.0]  # It has no timer.
liger._check_device = lambda _: None
norms._MANY_ROWS = 40  # The interpreter would take minutes.
for family in sys.argv[1:]:
    flags = ["--gradient-checkpointing=on"]
    if family == "qwen3_vl":  # Liger changes its tower too, which the start-up check does not run.
        from shared.models.vision_fixtures import make_vision_model
        from shared.models.vision_rows import rows_of

        folder = make_vision_model(Path(family), family)
        rows, flags = rows_of(folder)[0], [*flags, "--train-vision=all"]
    else:
        folder, rows = (
            make_published(Path(family), family),
            make_bin((4, 4), fractional=family == "llama"),
        )
        rows.ids[4:6] = rows.ids[:2]
    adapted = load(folder, *flags)
    stir(adapted)
    loss, batch = TargetLoss(adapted.model), pack([rows])
    expected = gradients(adapted, loss, batch)
    with available(FastPath.LIGER, FastPath.LINEAR_ATTENTION):
        kernels = liger.switch(adapted, loss, pack([make_bin((3,))]))
    has_block = family in ("llama", "qwen3", "qwen3_moe", "qwen3_5")
    assert ("LigerRMSNorm" not in repr(adapted.base)) == has_block
    assert liger.is_used(kernels) and loss.share_prefixes()
    assert loss.form.is_fused and all(one.taken for one in kernels.choices)
    assert kernels.uses(norms.GatedNorm) == (family in ("qwen3_5", "qwen3_next"))
    # Liger overwrites its inputs. Unlike the start-up check, this pass recomputes activations.
    apart = np.linalg.norm(gradients(adapted, loss, batch) - expected)
    assert apart <= 1e-4 * np.linalg.norm(expected), (family, apart)
    print(f"passed: {family}")
