# SPDX-License-Identifier: Apache-2.0
"""The commands that start warm, and what their servers import. Every Python process reads this."""

import os

TRAINING = (
    "peft", "transformers.models.llama.modeling_llama", "transformers.models.qwen3.modeling_qwen3",
    "diffusers.pipelines.pipeline_utils", "numpy.ma", "aiohttp.web", "yeto.learner.cli",
    "yeto.learner.island", "yeto.backends.torch.trainer", "yeto.tasks.causal_lm.task",
    "yeto.tasks.diffusion.task", "yeto.rl.check", "yeto.rl.startup", "yeto.rl.rounds.island",
    "yeto.rl.trainers.native", "yeto.engines.hf_decoder",
)  # fmt: skip
MODULES = {
    "yeto.gguf", "yeto.learner", "yeto.tasks.causal_lm.compare",
    "yeto.learner.evaluation.eval_worker",
    "yeto.preflight", "yeto.rl.commands", "yeto.engines.hf_server", "yeto.rl.export",
    "yeto.rl.rollout", "yeto.rl.teacher_island", "yeto.self_test", "yeto.self_test.megatron",
    "yeto.self_test.rl", "yeto.tasks.diffusion",
}  # fmt: skip
FLAG_CHECK = "yeto.learner.flag_check"
SCRIPTS = (
    "_to_gguf.py", "rl_engine_fixtures.py", "rl_expert_engine.py", "rl_image_checks.py",
    "rl_qwen_adapters.py",
)  # fmt: skip
if "YETO_TEST_WARM_TEXT_WORKERS" in os.environ:  # Without images, a smaller server is quicker.
    MODULES.add("yeto.text")
# One small server has all that needs no PyTorch: tokenizers, checks of flags, and NumPy runs.
LIGHT = (
    "numpy.random", "safetensors.numpy", "tokenizers", "boto3", "yeto.text.worker",
    "yeto.text.sample", "yeto.learner.cli", "yeto.learner.island", "yeto.rl.check",
    "yeto.bridge.credentials.methods",
)  # fmt: skip
# The programs of other environments, by a part of the name of the environment's folder.
OTHERS = {
    "/vllm-": ("vllm.entrypoints.cli.serve", "vllm.v1.worker.cpu_worker"),
    "/sglang-": ("sglang.srt.entrypoints.http_server",),
    "/transformers4-": ("peft",),
    **dict.fromkeys(["/axolotl-", "/llamafactory-", "/trl-"], ("transformers.trainer",)),
}
OTHER_COMMANDS = (
    "vllm.entrypoints.", "sglang.launch_server", "yeto_sglang", "import spawn_main",
    "ask_transformers.py", "record_trainer.py",
)  # fmt: skip


def libraries_of(target, arguments, path):
    """`target` is a module, a script or code. Nothing if the command starts as usual."""
    for folder, libraries in OTHERS.items():
        if folder in path and any(part in target for part in OTHER_COMMANDS):
            return libraries
    is_text = (target, arguments) == ("yeto.text", "worker")
    if "/without_torch" in path:
        is_bridge = target == "yeto.bridge" and arguments in ("store", "credentials")
        return LIGHT if is_text or is_bridge or target in (*MODULES, FLAG_CHECK) else ()
    if (is_text and target not in MODULES) or target == FLAG_CHECK:
        return LIGHT
    if target == "yeto.learner.plot":
        return "matplotlib.figure", "matplotlib.backends.backend_agg", "yeto.report.loss"
    if target not in MODULES and not target.endswith(SCRIPTS):
        return ()
    arguments = arguments.replace("=", " ")
    more = []
    # These stand-ins change PyTorch, so only the processes that use them may have them.
    if "npu_shims" in path and (target != "yeto.learner" or "--device npu" in arguments):
        more.append("torch_npu")
    if "megatron_shims" in path and "megatron" in f"{target} {arguments}":
        more.append("megatron.core")
    return [*TRAINING, *more]
