# SPDX-License-Identifier: Apache-2.0
"""Launched branches whose backends keep a part of the parent frozen."""

import json

import pytest
import torch
from safetensors.torch import load_file
from shared.engine_envs import engine_python
from shared.models.parents import (
    TEMPLATE,
    WEIGHTS,
    chat_ids,
    data_flags,
    expect_continued,
    make_parent,
    peft_loss,
)
from shared.rl.rl_runs import HIGH_LR, lab, rl
from shared.runs.islands import RunOf

assert lab and rl  # fixtures
pytestmark = pytest.mark.slow(reason="launches with PyTorch; test_branches.py has the quick cases")


def ok(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def launch(lab, name, base, *flags):
    line = [f"--name={name}", f"--output={name}", f"--model={base}", *data_flags(lab.folder)]
    said = ok(lab("launch", *line, "--local-steps=4", "--lr=0.01", *flags))
    run = RunOf(lab, name, lab.folder / name)
    run.expect_end("SUCCEEDED")
    return run, said


def test_a_mixed_fleet_with_a_remote_island_delivers_and_exports_the_frozen_part(lab):
    lab.use_torch()
    lab.add_host("box1")
    base, parent = make_parent(lab.folder, "new_tables", 1)
    fleet = "--gpu=ssh:1xcpu@box1[backend=mlx],local:1xcpu"
    run, said = launch(lab, "child", base, fleet, f"--branch-from={parent}")
    assert "2 of the parent's tensors are not trained" in said
    expect_continued(base, parent, run.folder / "islands", run.output)
    ok(lab("export", "child", "--out=exported"))
    assert peft_loss(base, lab.folder / "exported").expected == peft_loss(base, run.output)
    ok(lab("verify", "exported", f"--adapter={parent}", f"--base={base}", "--deep"))
    ok(lab("merge", "--adapter=exported", "--out=merged"))


def test_the_ranks_of_a_sharded_island_share_the_frozen_part(lab):
    lab.use_torch()
    base, parent = make_parent(lab.folder, "new_rows", 1)
    flags = ["--gpu=local:2xcpu[ranks=2]", "--shard=fsdp", f"--branch-from={parent}"]
    run, _ = launch(lab, "child", base, *flags)
    expect_continued(base, parent, run.folder / "islands/0", run.output)


def test_a_launch_keeps_the_template_and_both_results_can_be_resumed(lab):
    lab.use_torch()
    base, _ = make_parent(lab.folder, "plain", 2)
    (lab.folder / "own.jinja").write_text(TEMPLATE)
    here = "--gpu=local:1xcpu"
    own = ["--template-arg=tone=merry", "--rslora"]
    first, _ = launch(lab, "first", base, here, "--chat-template=own.jinja", *own)
    child, said = launch(lab, "child", base, here, "--branch-from=first")
    assert "changed since the parent: the chat template" not in said
    expect_continued(base, first.output, child.folder / "islands/0", child.output)
    again = [here, "--allow-weights-only", *own]
    launch(lab, "a", base, *again, "--resume-from=first", "--chat-template=own.jinja")
    launch(lab, "b", base, *again, "--resume-from=child")


def test_a_branch_with_its_own_template_argument_can_be_resumed(lab):
    lab.use_torch()
    base, parent = make_parent(lab.folder, "plain", 2)
    config = json.loads((parent / "adapter_config.json").read_text())
    own = ["--gpu=local:1xcpu", "--template-arg=tone=grim", "--lora-r=4"]
    own += [f"--lora-alpha={config['lora_alpha']}"]
    own += [f"--lora-targets={','.join(config['target_modules'])}"]
    launch(lab, "child", base, *own, f"--branch-from={parent}")
    launch(lab, "again", base, *own, "--resume-from=child", "--allow-weights-only")


@pytest.mark.parametrize(
    ("backend", "kind"),
    [("native", "new_rows"), ("verl", "rows"), ("miles", "experts")],
)
def test_rollouts_and_exports_of_rl_have_the_frozen_part(rl, backend, kind):
    rl.lab.model, parent = make_parent(rl.lab.folder, kind, 0)
    flags = [f"--rl-backend={backend}", f"--branch-from={parent}", "--prompt-format=text"]
    if backend != "native":
        flags.append(f"--rl-trainer-python={engine_python(backend)}")
    # The run stops if the engine's log-probs are not the trainer's.
    run = rl.tiny("child", 2, *flags, "--rl-mismatch=stop", "--rl-kl-coef=0.01", HIGH_LR)
    run.expect_end("SUCCEEDED")
    assert run.rounds()[0]["rl"]["kl"] == pytest.approx(0, abs=1e-6)
    assert torch.equal(chat_ids(run.output), chat_ids(parent))
    before, after = load_file(parent / WEIGHTS), load_file(run.output / WEIGHTS)
    frozen = [name for name in before if "token_adapter" in name or ".experts." in name]
    assert frozen and all(torch.equal(before[name], after[name]) for name in frozen)
    ok(rl.lab("export", "child", "--out=exported"))
    torch.testing.assert_close(load_file(rl.lab.folder / "exported" / WEIGHTS), after)
    configs = (one / "adapter_config.json" for one in (run.output, rl.lab.folder / "exported"))
    delivered, exported = (json.loads(path.read_text()) for path in configs)
    assert delivered == exported
