# SPDX-License-Identifier: Apache-2.0
"""One sampled answer, with the values that the adapter holds now."""

from pathlib import Path
from typing import Any

import torch

from yeto.backends.torch.model import TrainableModel
from yeto.learner.base import BaseFolder
from yeto.text.template import ChatTemplate, TemplateOptions
from yeto.text.tokenizer import open_tokenizer

NEW_TOKENS_MAX = 64
REPETITION_PENALTY = 1.1


class Speaker:
    """Asks the model as a user would, by the chat template that its rows were rendered with."""

    def __init__(self, base: BaseFolder, recipe: dict[str, Any]) -> None:
        path = recipe.get("chat_template")
        source = Path(path).read_text(encoding="utf-8") if path else None
        self._tokenizer = open_tokenizer(str(base.path))
        self._template = ChatTemplate(
            self._tokenizer, TemplateOptions(source=source, turns_needed=False)
        )

    def answer(self, adapted: TrainableModel, prompt: str) -> str:
        """The answer to `prompt` without randomness, at most NEW_TOKENS_MAX tokens.

        Small models fall into loops under plain greedy decoding: what was said is made less likely.
        """
        from transformers import GenerationConfig

        text = self._template.render([{"role": "user", "content": prompt}], None, True)
        ids = self._tokenizer.backend.encode(text, add_special_tokens=False).ids
        begin = self._tokenizer.begin_id
        if begin is not None and ids[:1] != [begin]:
            ids = [begin, *ids]
        stops = sorted(self._template.stop_ids)
        config = GenerationConfig(
            max_new_tokens=NEW_TOKENS_MAX,
            do_sample=False,
            repetition_penalty=REPETITION_PENALTY,
            eos_token_id=stops,
            pad_token_id=stops[0],
        )
        inputs = torch.tensor([ids], device=adapted.device)
        adapted.model.eval()
        try:
            with torch.no_grad():
                out = adapted.run(
                    lambda: adapted.model.generate(
                        input_ids=inputs,
                        attention_mask=torch.ones_like(inputs),
                        generation_config=config,
                    )
                )
        finally:
            adapted.model.train()
        said = out[0, len(ids) :].tolist()
        return str(self._tokenizer.backend.decode(said, skip_special_tokens=True)).strip()
