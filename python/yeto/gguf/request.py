# SPDX-License-Identifier: Apache-2.0
"""What src/yeto/adapter/gguf.cc asks for."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Request:
    type: str
    llama_cpp: str
    prompts: int
    source: str  # The adapter or whole model that was given to the merge.
    base: str  # Empty for a whole model.
    merged: str
    folder: str  # For the GGUF files.
    merged_bytes: int
    merged_dtype: str

    @property
    def parameters(self) -> int:
        return self.merged_bytes // (4 if self.merged_dtype == "fp32" else 2)

    @property
    def recipe(self) -> dict[str, Any]:
        """The flags of training; empty if Yeto did not train the source."""
        manifest = json.loads(Path(self.merged, "yeto_manifest.json").read_bytes())
        return manifest.get("recipe") or {}

    @property
    def model(self) -> Path:
        return Path(self.folder, f"model-{self.type}.gguf")

    @property
    def projector(self) -> Path:
        return Path(self.folder, "mmproj-f16.gguf")

    @property
    def modelfile(self) -> Path:
        return Path(self.folder, "Modelfile")
