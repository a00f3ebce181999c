# SPDX-License-Identifier: Apache-2.0
"""The learner trains on files with images. Transformers and PEFT judge what it delivers."""

import json
import math
import subprocess

import pytest
from peft import PeftModel
from safetensors.torch import load_file
from shared.models.family_fixtures import open_published
from shared.models.family_runs import YETO
from shared.models.vision_fixtures import VISION_FAMILIES, make_vision_model
from shared.models.vision_results import PICTURES, chat, heldout_loss, reported_loss, write_rows
from shared.training.forked_ranks import together
from shared.training.scripted_island import metrics_of

from yeto.learner.cli import main
from yeto.tasks.vision.encoder import Encoder

pytestmark = pytest.mark.usefixtures("warm_image_workers")
slow = pytest.mark.slow(reason="a matrix of families, flags and ranks")


def flags(folder, family, out, *more):
    """The training rows have 0, 0, 1 and 3 images, and the held-out one has 2."""
    if not (folder / "base").exists():
        # The library's `forward` has another mask for this one; see test_vision.py.
        causal = {"use_bidirectional_attention": None} if family == "gemma4_unified" else {}
        make_vision_model(folder / "base", family, **causal)
    for number, image in enumerate(PICTURES):
        image.save(folder / f"{number}.png")
    rows = [{"messages": chat(n), "images": ["0.png", "1.png", "0.png"][:n]} for n in (0, 1, 3, 2)]
    rows.insert(0, {"messages": chat(0) * 2})
    line = [
        "--model", folder / "base", "--out-dir", folder / out, "--device", "cpu",
        "--data", write_rows(folder / "train.jsonl", rows[:-1]), "--seq-len", 512,
        "--val-data", write_rows(folder / "val.jsonl", rows[-1:]), "--warmup", 0, "--lr", 0.003,
        "--image-max-tokens", 140 if "gemma4" in family else 6, "--local-steps", 3,
        "--grad-accum", 1, *more,
    ]  # fmt: skip
    return list(map(str, line))


@pytest.mark.parametrize(
    ("family", "more"),
    [
        ("qwen3_5", ""),
        pytest.param("llava", "--train-vision all", marks=slow),
        pytest.param("ministral3", "", marks=slow),
        *(
            pytest.param(family, more, marks=slow)
            for family in VISION_FAMILIES
            for more in ("--train-vision all", "--train-vision projector --base-quantization nf4")
        ),
    ],
)
def test_an_adapter_has_its_processor_loads_in_peft_and_merges(tmp_path, family, more):
    assert main(flags(tmp_path, family, "out", *more.split())) == 0
    adapter, merged = tmp_path / "out/adapter", tmp_path / "merged"
    saved = load_file(adapter / "adapter_model.safetensors")
    for name, tensor in saved.items():  # LLaVA does not use its tower's last layer.
        assert tensor.any() or (family == "llava" and ".encoder.layers.1." in name)
    if "nf4" not in more:
        model = PeftModel.from_pretrained(open_published(tmp_path / "base"), adapter)
        assert heldout_loss(model, adapter) == reported_loss(adapter)
    line = [YETO, "merge", "--adapter", adapter, "--out", merged, "--dtype", "fp32"]
    subprocess.run(line + ["--nf4-base"] * ("nf4" in more), check=True)
    assert heldout_loss(open_published(merged), merged) == reported_loss(adapter)


@slow
@pytest.mark.parametrize(
    ("family", "more"),
    [
        ("qwen3_5", "--base-quantization nf4"),
        ("qwen3_vl", "--tuning full --train-vision all"),
        ("gemma3", "--base-quantization nf4 --train-vision all"),
        ("gemma4", "--tuning full"),
        ("qwen2_5_vl", "--tuning full --train-vision all"),
        ("llava", "--tuning full --train-vision all"),
        ("mistral3", "--train-vision all"),
        ("idefics3", "--tuning full --train-vision projector"),
    ],
)
def test_sharded_ranks_with_and_without_images_equal_one_process(tmp_path, family, more):
    common = [*more.split(), "--packing", "off", "--gradient-checkpointing", "on"]
    assert main(flags(tmp_path, family, "one", *common, "--micro-batch-size", 2)) == 0
    sharded = "--micro-batch-size", 1, "--ranks", 2, "--shard", "fsdp"
    assert together(flags(tmp_path, family, "two", *common, *sharded), 2) == [0, 0]
    for one, two in zip(metrics_of(tmp_path / "one"), metrics_of(tmp_path / "two"), strict=True):
        assert two["loss"] == pytest.approx(one["loss"], rel=1e-5)
        assert two.get("grad_norm", 0) == pytest.approx(one.get("grad_norm", 0), rel=1e-4)
    if "full" in more:
        result = tmp_path / "two/model"
        assert heldout_loss(open_published(result), result) == reported_loss(result)


@slow
@pytest.mark.parametrize(
    ("family", "more"), [("qwen2_5_vl", []), ("mistral3", ["--conventions=llama-factory"])]
)
def test_eval_and_a_dpo_branch_keep_the_pixel_limit(tmp_path, family, more):
    line = flags(tmp_path, family, "out", *more)
    limit = line.index("--image-max-tokens")
    del line[limit : limit + 2]
    assert main([*line, "--image-max-pixels=120"]) == 0
    adapter, merged = tmp_path / "out/adapter", tmp_path / "merged"
    subprocess.run(
        [YETO, "merge", "--adapter", adapter, "--out", merged, "--dtype=fp32"], check=True
    )
    for result in (adapter, merged):
        command = [YETO, "eval", result, "--data", tmp_path / "val.jsonl", "--max-new-tokens=2"]
        report = json.loads(subprocess.check_output([*command, "--json"]))
        assert report["metrics"]["loss"]["result"]["value"] == reported_loss(adapter)

    pair = {"question": "What?", "chosen": "zzz", "rejected": "no"}
    write_rows(tmp_path / "train.jsonl", [pair | {"image": "0.png"}])
    write_rows(tmp_path / "val.jsonl", [pair | {"image": "1.png"}])
    line[line.index("--out-dir") + 1] = str(tmp_path / "dpo")
    assert main([*line, f"--branch-from={adapter}", "--training-mode=dpo"]) == 0
    manifest = json.loads((tmp_path / "dpo/adapter/yeto_manifest.json").read_text())
    assert manifest["recipe"]["image_max_pixels"] == "120"
    assert manifest["score"]["eval_loss"] < math.log(2)


@slow
def test_a_step_announces_the_images_of_the_next_one(tmp_path, monkeypatch):
    counts = []
    monkeypatch.setattr(Encoder, "prefetch", lambda _, images: counts.append(len(list(images))))
    assert main(flags(tmp_path, "gemma3", "out", "--packing=off", "--micro-batch-size=4")) == 0
    assert counts[0] == 2 * 4


def test_train_vision_needs_images(llama_folder, rows_file, tmp_path, capfd):
    line = [f"--model={llama_folder}", f"--data={rows_file}", f"--out-dir={tmp_path}"]
    assert main([*line, "--train-vision=all", "--check"]) != 0
    assert "no row has an image" in "".join(capfd.readouterr())
