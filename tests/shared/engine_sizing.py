# SPDX-License-Identifier: Apache-2.0
"""What SGLang's and vLLM's own sizing code makes of Yeto's command line on a GPU of a given size.

Only the driver's answers are made up. As a script, this is the part in the engine's interpreter.
"""

import argparse
import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

GIB = 1 << 30
CONTEXT_BYTES = 0.6e9  # Of the engine. Yeto cannot know it, so this is not its constant.


class Case(NamedTuple):
    model: Path  # A folder with config.json and bf16 weights, which may be sparse files.
    total: float  # Bytes of the GPU.
    free: float  # Before the engine starts.
    flags: tuple[str, ...] = ()  # Of the learner.


def size_engines(engine, *cases):
    """For each colocated case: `error` if the engine refuses it, else None. SGLang also gives its
    `kv_bytes` and `state_bytes` per GPU, `tokens` and `responses`, and vLLM its `budget_bytes`."""
    from shared import engine_envs
    from yeto.engines import ENGINES
    from yeto.engines.memory import GpuMemory
    from yeto.engines.settings import ModelFacts, Settings
    from yeto.learner.options import parse

    jobs = []
    for model, total, free, flags in cases:
        fixed = "--training-mode=rl --data=unused --out-dir=unused --reward-function=math"
        fixed += f" --device=cuda --rollout-engine={engine}"
        options = parse([*fixed.split(), f"--model={model}", *flags])
        gpu = GpuMemory(total, free)
        settings = Settings(options, model, ModelFacts.read(model), 1, True, gpu)
        jobs.append([ENGINES[engine].arguments(settings, model)[2:], total, free - CONTEXT_BYTES])
    command = [*engine_envs.LOOPBACK_ONLY, engine_envs.engine_python(engine), __file__, engine]
    answer = subprocess.check_output(command, input=json.dumps(jobs), text=True, timeout=900)
    return [SimpleNamespace(**one) for one in json.loads(answer.splitlines()[-1])]


def _sglang_graphs(given, total):
    """The largest batch that has a CUDA graph, and what SGLang would reserve for all graphs."""
    from sglang.srt.arg_groups import cuda_graph_hook, memory_hook
    from sglang.srt.server_args import ServerArgs

    memory_hook.get_device_memory_capacity = lambda _: total / (1 << 20)
    arguments = ServerArgs.from_cli_args(argparse.Namespace(**vars(given) | {"device": "cuda"}))
    cuda_graph_hook.parse_cuda_graph_config(arguments)
    memory_hook.handle_gpu_memory_settings(arguments)
    graphs = memory_hook.resolving_view(arguments).cuda_graph_config
    return {
        "graph_batch": max(graphs.decode.bs),
        "graph_bytes": memory_hook.reserve_for_graph_mb(arguments) * (1 << 20),
        "prefill_graphs": graphs.prefill.backend,
    }


def _sglang(words, total, free):
    from sglang.srt.configs.model_config import ModelConfig
    from sglang.srt.mem_cache import kv_cache_configurator as sizing
    from sglang.srt.runtime_context import get_context, get_parallel, get_schedule
    from sglang.srt.server_args import ServerArgs

    parser = argparse.ArgumentParser()
    ServerArgs.add_cli_args(parser)
    given = parser.parse_args(words)
    weights = sum(file.stat().st_size for file in Path(given.model_path).glob("*.safetensors"))
    sizing.get_available_gpu_memory = lambda *_, **__: (free - weights / given.tp_size) / GIB
    sizing.get_parallel = lambda: SimpleNamespace(
        launch_world_size=1, world_group=SimpleNamespace(cpu_group=None)
    )
    override = get_context().override_server_args(
        mem_fraction_static=given.mem_fraction_static,
        max_running_requests=given.max_running_requests,
        tp_size=given.tp_size,
        # What SGLang chooses on a GPU.
        mamba_radix_cache_strategy="extra_buffer",
        cuda_graph_config=SimpleNamespace(prefill=SimpleNamespace(full_prefill_max_req=None)),
    )
    with override:
        config = ModelConfig(
            given.model_path,
            context_length=given.context_length,
            model_override_args=given.json_model_override_args,
        )
        hybrid = sizing.mambaish_config(config)

        class Sizer(sizing.KVCacheConfigurator):
            __init__ = fused_entry_bytes = lambda *_: None
            device, gpu_id, attn_dp_size, pp_size = "cuda", 0, 1, 1
            model_config, mambaish_config, is_draft_worker = config, hybrid, False
            hybrid_gdn_config, post_capture_kv_active, _unified_sized = hybrid, False, None
            extra_mamba_cache_bytes_per_req = extra_mamba_cache_bytes_per_request_row = 0
            spec_algorithm = SimpleNamespace(is_none=lambda: True)

        kv_bytes = Sizer()._profile_available_bytes(free / GIB)
        layers = len(hybrid.full_attention_layer_ids) if hybrid else config.num_hidden_layers
        heads = config.get_num_kv_heads(get_parallel().attn_tp_size)
        tokens = kv_bytes // (4 * layers * heads * config.head_dim)
        state = hybrid.mamba2_cache_params.mamba_cache_per_req if hybrid else 0
        return _sglang_graphs(given, total) | {
            "kv_bytes": kv_bytes,
            "state_bytes": state * (get_schedule().max_mamba_cache_size or 0),
            "tokens": tokens,
            "responses": Sizer().resolve_max_num_reqs(tokens),
        }


def _vllm(words, total, free):
    from vllm.config import CacheConfig
    from vllm.v1.worker.utils import request_memory

    share = dict(word.partition("=")[::2] for word in words)["--gpu-memory-utilization"]
    gpu = SimpleNamespace(total_memory=total, free_memory=free, device_="cuda:0")
    return {"budget_bytes": request_memory(gpu, CacheConfig(gpu_memory_utilization=float(share)))}


def _answer(job):
    try:
        return {"error": None} | {"sglang": _sglang, "vllm": _vllm}[sys.argv[1]](*job)
    except (ValueError, RuntimeError) as error:
        return {"error": str(error)}


if __name__ == "__main__":
    print("\n" + json.dumps([_answer(job) for job in json.load(sys.stdin)]))
