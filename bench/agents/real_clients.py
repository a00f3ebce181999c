# SPDX-License-Identifier: Apache-2.0
"""Whether Codex and Claude Code can use what was trained on their logs.

Each real client does a session against a scripted teacher: two prompts, six turns and five calls,
two of them parallel. Codex does it with its default model and with gpt-5.5, which has other tools.
The logs are converted, trained and served with default flags, with the published templates of
Qwen 3.5, GLM 4.7 and Llama 3.1 and SmolLM2's tokenizer. Behind `yeto serve`, a scripted student
repeats the trained tokens, and the client does the session again by the printed command.

A call counts if it returns what it returned to the teacher. A turn matches if the student is sent
the tokens that precede the turn in the run's token cache, except for those of the values that a
client writes anew each time: durations, dates and the ids of outputs.
"""

import sys
from collections.abc import Iterator
from operator import eq
from pathlib import Path
from statistics import mean

from transformers import AutoTokenizer

from bench.agents.tokenizing import TEMPLATES as TOKENIZED
from bench.agents.tokenizing import write_tokenizer
from bench.figures import Figure, print_figure

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
from shared.agents.clients import CLAUDE, CODEX, Workspace
from shared.agents.rounds import Outcome, record, repeat
from shared.agents.tasks import AGENTS, FILE, two_prompts
from shared.agents.tiny import write_model

CLIENT_CALLS = Figure("agents/client_calls", "of the trained calls", goal=1.0)
PROMPT_MATCH = Figure("agents/prompt_match", "of the trained turns", goal=1.0)
TEMPLATES = {
    "qwen3_5_think": TOKENIZED["qwen3_5_think"],
    "glm4_7": TOKENIZED["glm4moe"],
    "llama3_1": TOKENIZED["llama3_1"],
}
# `yeto serve` prints one command for Codex, so each of its models needs a run.
RUNS = (["codex", "claude"], ["codex-gpt-5.5"])


def outcomes(folder: Path, template: str) -> Iterator[tuple[str, Outcome]]:
    """With the name of each agent."""
    stops = TEMPLATES[template]
    tokenizer = AutoTokenizer.from_pretrained(write_tokenizer(folder / template, template, stops))
    stop_ids = tokenizer.convert_tokens_to_ids(stops)
    for names in RUNS:
        run = folder / f"{template}-{names[0]}"
        with Workspace(run / "user") as workspace:
            agents, file = [AGENTS[name] for name in names], workspace.project / FILE
            lessons = [record(workspace, agent, two_prompts(agent, file)) for agent in agents]
            base = write_model(run / "base", tokenizer, eos_token_id=stop_ids)
            yield from zip(names, repeat(workspace, lessons, base), strict=True)


def measure(folder: Path, runs: int) -> None:
    del runs  # Nothing is timed.
    calls: dict[str, list[bool]] = {CODEX.name: [], CLAUDE.name: []}
    turns: dict[str, list[bool]] = {template: [] for template in TEMPLATES}
    for template in TEMPLATES:
        for name, outcome in outcomes(folder, template):
            matches = sum(map(eq, outcome.served, outcome.trained))
            turns[template] += [turn < matches for turn in range(len(outcome.trained))]
            calls[AGENTS[name].client.name] += [n < outcome.calls_run for n in range(outcome.calls)]
            print(
                f"{template}, {name}: {outcome.calls_run} of {outcome.calls} calls ran; "
                f"{matches} of {len(outcome.trained)} prompts match, of up to "
                f"{len(outcome.trained[-1]):,} tokens",
                flush=True,
            )
    print_figure(CLIENT_CALLS, [min(map(mean, calls.values()))])
    print_figure(PROMPT_MATCH, [min(map(mean, turns.values()))])
