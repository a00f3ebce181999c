# SPDX-License-Identifier: Apache-2.0
"""Which fields each API's requests have, and what becomes of them. null counts as left out."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from yeto.errors import YetoError

# `yeto serve` obeys these in every API. In RL, the --rollout flags replace them.
SAMPLING = (
    "temperature", "top_p", "top_k", "min_p", "seed", "logit_bias",
    "frequency_penalty", "presence_penalty", "repetition_penalty",
)  # fmt: skip
_OBEYED = *SAMPLING, "stream", "chat_template_kwargs"
_INERT = "model", "user", "safety_identifier", "service_tier"
# Coding agents add such fields with every release.
_BOOKKEEPING = re.compile(r"(^|_)(metadata|id|cache|trace|diagnostics)($|_)")


@dataclass(frozen=True)
class Fields:
    """Names are separated by spaces."""

    obeyed: str
    # These concern a vendor's billing, storage or own tools, or ask for more or less reasoning,
    # which a result does as it was trained.
    inert: str
    # Supported only with these values. A dot enters an object.
    fixed: Mapping[str, tuple[Any, ...]]
    # `yeto serve` obeys these. RL cannot record their effect, so it takes only these values.
    served: Mapping[str, tuple[Any, ...]] = field(default_factory=dict)

    def knows(self, name: str) -> bool:
        listed = [*_OBEYED, *_INERT, *self.obeyed.split(), *self.inert.split()]
        listed += [*self.fixed, *self.served]
        return name in {one.partition(".")[0] for one in listed} or bool(_BOOKKEEPING.search(name))

    def refuse_unknown(self, body: Mapping[str, Any]) -> None:
        for name, value in body.items():
            if value is not None and not self.knows(name):
                what = f"the field {json.dumps(name[:100])} is not supported"
                raise YetoError("E_DATA", what, hint="leave it out")


def _left_out(names: str) -> dict[str, tuple[()]]:
    return dict.fromkeys(names.split(), ())


COMPLETIONS = Fields(
    "prompt max_tokens stop stream_options response_format",
    "",
    {"best_of": (1,), "echo": (False,), "suffix": ("",)},
    {"n": (1,), "logprobs": ()},
)
CHAT = Fields(
    "messages tools parallel_tool_calls max_tokens max_completion_tokens stop stream_options "
    "continue_final_message add_generation_prompt",
    "store prediction reasoning_effort verbosity web_search_options",
    {"modalities": (["text"],), **_left_out("functions function_call audio moderation")},
    {
        "n": (1,),
        "tool_choice": ("auto", "none"),
        "response_format": ({"type": "text"},),
        "logprobs": (False,),
        "top_logprobs": (0,),
    },
)
RESPONSES = Fields(
    "input instructions tools parallel_tool_calls max_output_tokens previous_response_id store "
    "include",
    "access_programs background_options context_management max_tool_calls reasoning "
    "storage_routing stream_options truncation",
    {"background": (False,), **_left_out("conversation prompt image moderation")},
    {"tool_choice": ("auto", "none"), "text.format": ({"type": "text"},), "top_logprobs": (0,)},
)
MESSAGES = Fields(
    "messages system tools max_tokens stop_sequences thinking",
    "betas billing_policy container context_management fallback_credit_token fallbacks "
    "inference_geo resumption server_timeout_minutes speed",
    {"mcp_servers": ([],), **_left_out("compaction thread")},
    {"tool_choice.type": ("auto", "none"), **_left_out("output_config.format output_format")},
)
GENERATE = Fields(
    "text input_ids",
    "",
    {
        "stream": (False,),
        "top_logprobs_num": (0,),
        "logprob_start_len": (-1,),
        "return_routed_experts": (False,),
        **dict.fromkeys(("image_data", "audio_data", "video_data"), ([],)),
        "sampling_params.n": (1,),
        "sampling_params.ignore_eos": (False,),
        "sampling_params.min_new_tokens": (0,),
        **_left_out("sampling_params.json_schema sampling_params.regex sampling_params.ebnf"),
    },
)
