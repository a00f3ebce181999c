# SPDX-License-Identifier: Apache-2.0
"""What `yeto merge` prints about GGUF. The fields are the keys of its JSON."""

import shlex
from dataclasses import dataclass, field

_IMAGE_TOLERANCE = 0.05  # llama.cpp has its own delimiters around an image, and rounds its sides.


@dataclass(frozen=True)
class Agreement:
    """Of the GGUF model's greedy answers with the trained model."""

    answers: int
    equal_answers: int
    tokens: int
    equal_argmax: float
    kl: float
    kl_from_base: float | None  # None if the source is a whole model.

    def text(self) -> str:
        text = (
            f"{self.equal_answers} of {self.answers} greedy answers are equal; same top token at "
            f"{100 * self.equal_argmax:.1f} % of {self.tokens} positions; "
            f"KL divergence {self.kl:.2g} from the trained model"
        )
        if self.kl_from_base is not None:
            text += f", {self.kl_from_base:.2g} from its base"
        return text


@dataclass(frozen=True)
class ImagePrompt:
    """The tokens in a prompt with one image."""

    trained: int
    served: int

    def differs(self) -> bool:
        return abs(self.served - self.trained) > _IMAGE_TOLERANCE * self.trained


@dataclass(frozen=True)
class Check:
    """A check that passed."""

    prompts: int
    stop_token: str | None
    agreement: Agreement | None  # None if the answers could not be compared; a note says why.
    tool_calls: bool | None  # True, or None if the template has none.
    image_prompt: ImagePrompt | None


@dataclass
class Report:
    type: str
    file: str
    modelfile: str
    converter: str
    bytes: int | None = None  # None in a dry run.
    projector: str | None = None
    server_command: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    check: Check | None = None

    def text(self) -> str:
        if self.bytes is None:
            return f"{self.file}: to be written by {self.converter}\n"
        lines = [f"{self.file}: {self.bytes / 1e6:,.1f} MB of {self.type}"]
        if self.check:
            lines.append(f"GGUF check passed: same token IDs on {self.check.prompts} prompts")
            if self.check.stop_token:
                lines[-1] += f"; stops at {self.check.stop_token}"
            if self.check.tool_calls:
                lines.append("  a prompt with tools has the same IDs, and a call is parsed")
            if image := self.check.image_prompt:
                lengths = f"{image.served} tokens, and {image.trained} in training"
                lines.append(f"  a prompt with an image has {lengths}")
            if self.check.agreement:
                lines.append(f"  {self.check.agreement.text()}")
        lines += [f"note: {note}" for note in self.notes]
        lines += [
            "serve it with one of:",
            f"  {shlex.join(self.server_command)}",
            f"  ollama create tuned -f {shlex.quote(self.modelfile)} && ollama run tuned",
        ]
        return "\n".join(lines) + "\n"
