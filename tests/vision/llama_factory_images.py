# SPDX-License-Identifier: Apache-2.0
"""Runs in LLaMA-Factory's environment: `python llama_factory_images.py PIXELS MODEL...`.

For each PNG beside the models, it saves the resized image and the text that replaces its marker.
"""

import sys
from pathlib import Path

from llamafactory.data.template import TEMPLATES
from transformers import AutoProcessor

limits = {"image_max_pixels": int(sys.argv[1]), "image_min_pixels": 32 * 32}
for model in map(Path, sys.argv[2:]):
    plugin = TEMPLATES[model.name].mm_plugin
    processor = AutoProcessor.from_pretrained(model)
    vars(processor).update(limits)
    for path in model.parent.glob("*.png"):
        files = [str(path)]
        plugin._regularize_images(files, **limits)["images"][0].save(model / path.name)
        question = [{"role": "user", "content": "<image>"}]
        (message,) = plugin.process_messages(question, files, [], [], processor)
        (model / f"{path.stem}.txt").write_text(message["content"])
