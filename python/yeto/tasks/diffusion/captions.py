# SPDX-License-Identifier: Apache-2.0
"""How much of a caption a model reads, and CLIP embeddings with clip skip and in chunks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from yeto.errors import YetoError, first_line
from yeto.learner.options import Options
from yeto.tasks.diffusion.families.stable_diffusion import StableDiffusion, StableDiffusionXL
from yeto.tasks.diffusion.family import Family
from yeto.tasks.diffusion.findings import Findings
from yeto.tasks.diffusion.pipeline_folder import PipelineFolder

if TYPE_CHECKING:
    from torch import Tensor

_CHUNK = 75  # CLIP has 77 positions, with those for its start and end tokens.


@dataclass(frozen=True)
class ClipSettings:
    """--clip-skip and --max-token-length. It is false if the stock pipeline does the same."""

    skip: int = 1
    tokens: int = _CHUNK

    def __bool__(self) -> bool:
        return self != ClipSettings()

    @staticmethod
    def of(options: Options, family: Family) -> ClipSettings:
        """Raises YetoError if the model cannot take the flags."""
        skip, tokens = options.clip_skip, options.max_token_length
        if (skip or tokens) and not isinstance(family, StableDiffusion):
            flag = "--clip-skip" if skip else "--max-token-length"
            raise YetoError("E_CONFLICT", f"{flag} is for SD 1.5, SD 2 and SDXL", hint="remove it")
        if isinstance(family, StableDiffusionXL):
            if skip not in (None, 2):
                what = "SDXL always uses the second layer from the end of its text encoders"
                raise YetoError("E_CONFLICT", what, hint="remove --clip-skip")
            skip = None
        layers = family.configs.get("text_encoder", {}).get("num_hidden_layers", 12)
        if skip and skip > layers:
            what = f"--clip-skip {skip}: the text encoder has {layers} layers"
            raise YetoError("E_RANGE", what, hint="use 1 or 2")
        return ClipSettings(skip or 1, int(tokens or _CHUNK))

    def limit(self, family: Family) -> int:
        """The tokens that are read, with special ones."""
        return family.text_tokens + self.tokens - _CHUNK

    def encode(self, family: Family, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        """As `Family.encode_text`. As in kohya's sd-scripts, chunks are joined without their inner
        start and end positions, and SDXL's pooled embedding is that of the first chunk."""
        import torch

        stock = family.encode_text(pipe, caption, device)
        if not self:
            return stock
        is_xl, parts = isinstance(family, StableDiffusionXL), []
        for suffix in ("", "_2") if is_xl else ("",):
            encoder = getattr(pipe, f"text_encoder{suffix}")
            ids = self._chunks(getattr(pipe, f"tokenizer{suffix}"), caption)
            layers = encoder(
                torch.tensor(ids, device=device), output_hidden_states=True
            ).hidden_states
            states = layers[-2] if is_xl else encoder.final_layer_norm(layers[-self.skip])
            parts.append(torch.cat([states[0, :1], *states[:, 1:-1], states[-1, -1:]]))
        # SDXL's empty caption is all zeros.
        return stock | {"prompt_embeds": torch.cat(parts, -1)[None] * stock["prompt_embeds"].any()}

    def _chunks(self, tokenizer: Any, caption: str) -> list[list[int]]:
        start, *ids, end = tokenizer(caption).input_ids
        chunks = (ids[at : at + _CHUNK] for at in range(0, self.tokens, _CHUNK))
        return [
            [start, *one, end] + [tokenizer.pad_token_id] * (_CHUNK - len(one)) for one in chunks
        ]


def report_long_captions(
    options: Options, base: PipelineFolder, captions: Mapping[str, str], findings: Findings
) -> None:
    """`captions` are by their places. Needs no PyTorch, and no tokenizer if every caption has fewer
    bytes than the limit."""
    family = base.family
    limit = ClipSettings.of(options, family).limit(family)
    long = {place: text for place, text in captions.items() if len(text.encode()) + 2 > limit}
    if not long or family.tokenizer not in base.parts("tokenizer"):
        return
    try:
        count = _token_counter(base)
    except Exception as error:  # The tokenizers library raises plain exceptions.
        findings.warn("captions that could not be measured", long, first_line(error))
        return
    cut = [f"{place} ({n} tokens)" for place, text in long.items() if (n := count(text)) > limit]
    hint = "shorten them" + ", or raise --max-token-length" * isinstance(family, StableDiffusion)
    findings.warn(f"captions that the model cuts after {limit} tokens", cut, hint)


def _token_counter(base: PipelineFolder) -> Callable[[str], int]:
    from tokenizers import Tokenizer

    folder = base.path / base.family.tokenizer
    if (folder / "tokenizer.json").is_file():
        tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    else:
        from transformers import AutoTokenizer  # It is slow to import.

        loaded: Any = AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
        tokenizer = loaded.backend_tokenizer
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return lambda text: len(tokenizer.encode(text))
