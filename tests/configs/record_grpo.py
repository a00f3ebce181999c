# SPDX-License-Identifier: Apache-2.0
"""Runs `trl grpo` on run.yaml with the responses that Yeto has generated, and writes what it
computed to recorded.json.

given.json has, for each step, a list of [prompt ids, response ids]. An adapter starts with the
random matrices A of the one in the folder `ours`.
"""

import json
import runpy
import sys
from pathlib import Path

from safetensors.torch import load_file
from trl import GRPOTrainer

GIVEN = json.loads(Path("given.json").read_text())
RECORD = {"responses": [], "rewards": [], "advantages": [], "grad_norms": [], "tensors": {}}


class RecordedTrainer(GRPOTrainer):
    def _generate_single_turn(self, prompt_ids, *_, **__):
        left, responses = list(GIVEN[self.state.global_step]), []
        for prompt in prompt_ids:  # It fails unless TRL has the same tokens for the prompt.
            responses.append(left.pop([one for one, _ in left].index(list(prompt)))[1])
        RECORD["responses"] += [[list(a), b] for a, b in zip(prompt_ids, responses, strict=True)]
        return responses, None, None

    def _calculate_rewards(self, *arguments):
        rewards = super()._calculate_rewards(*arguments)
        RECORD["rewards"] += (rewards * self.reward_weights).nansum(dim=1).tolist()
        return rewards

    def _generate_and_score_completions(self, inputs):
        batch = super()._generate_and_score_completions(inputs)
        RECORD["advantages"] += batch["advantages"].tolist()
        return batch

    def train(self, **keywords):
        (file,) = Path("ours").glob("*.safetensors")
        ours = load_file(file)
        for name, value in self.model.named_parameters():
            if value.requires_grad:
                RECORD["tensors"][name := name.replace(".default", "")] = value.shape
                if "lora_A" in name:
                    value.data.copy_(ours[name])
        super().train(**keywords)
        logs = self.state.log_history
        RECORD["grad_norms"] = [line["grad_norm"] for line in logs if "grad_norm" in line]


if __name__ == "__main__":
    sys.modules["trl"].GRPOTrainer = RecordedTrainer
    sys.argv = ["grpo", "--config", "run.yaml"]
    runpy.run_module("trl.scripts.grpo", run_name="__main__")
    Path("recorded.json").write_text(json.dumps(RECORD))
