# SPDX-License-Identifier: Apache-2.0
"""Goal: a plan follows what the clouds say, and says what it could not ask.

Method: the bridge is a script that answers from a file and writes down each call.
"""

import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest
from shared.runs.cli_fakes import write_program
from shared.runs.shape_fixtures import answer, model

__all__ = ["model"]  # a fixture

BRIDGE = """
import json, sys
world = json.load(open(sys.argv[0] + ".json"))
for line in sys.stdin:
    call = json.loads(line)
    method, params = call["method"], call["params"]
    print(line, end="", file=open(sys.argv[0] + ".calls", "a"), flush=True)
    answers = [
        {"score": world["score"] if ask["nodes"] <= world["stock"] else 1,
         "vcpus_free": world["vcpus_free"], "quota": "P", "zones": world.get("zones")}
        for ask in params.get("asks", [])
    ]
    reply = {"result": {"offers": world["offers"], "answers": answers, "note": world.get("note")}}
    reply["result"]["region"] = world.get("bucket_region")
    if params.get("cloud", "aws") not in world["enabled"].split() or method == world["broken"]:
        reply = {"error": {"code": -32000, "message": "no", "data": {"error": "E_CREDENTIALS"}}}
    print(json.dumps({"jsonrpc": "2.0", "id": call["id"], **reply}), flush=True)
"""


def row(zone: str, spot: float | None, on_demand: float | None = None, **more: Any) -> Any:
    machine = {"instance_type": "big", "accelerator": "H100", "count": 8, "vcpus": 100}
    prices = {"spot_usd_h": spot, "on_demand_usd_h": on_demand}
    return {"region": "us-east-1", "zone": zone} | machine | prices | more


class Sky:
    def __init__(self, folder: Path, model: str) -> None:
        self.folder, self.model = folder, model
        self.world: dict[str, Any] = dict(
            enabled="aws", broken="", score=9, stock=99, vcpus_free=None
        )
        self.world["offers"] = [row("a", 20), row("b", 21)]
        self.calls: list[Any] = []

    def plan(self, *flags: str, code: int = 0, **changes: Any) -> dict[str, Any]:
        program = write_program(self.folder / "bridge", f"#!{sys.executable}{BRIDGE}")
        program.with_suffix(".json").write_text(json.dumps(self.world | changes))
        calls = program.with_suffix(".calls")
        calls.write_text("")
        env = dict(os.environ, YETO_PYTHON=str(program))
        found = answer("--model", self.model, "--no-offline", *flags, env=env, code=code)
        self.calls = [json.loads(line) for line in calls.read_text().splitlines()]
        return found

    def price(self, *flags: str, **changes: Any) -> Any:
        return self.plan("--gpu=aws:8xh100", *flags, **changes)["islands"][0]["price"]


@pytest.fixture
def sky(tmp_path: Path, model: str) -> Sky:
    return Sky(tmp_path, model)


def test_h4_a_price_is_as_old_as_its_fetch(sky: Sky) -> None:
    assert sky.price("--dry-run")["usd_h"] == 20 and not (sky.folder / "home").exists(), "C-6"
    assert sky.price()["age_s"] == 0
    assert not sky.price()["stale"] and sky.calls == []
    assert sky.price("--no-cache", offers=[row("a", 22)])["usd_h"] == 22
    (file,) = sky.folder.glob("home/cache/clouds/aws-offers-*")
    kept = json.loads(file.read_text())
    file.write_text(json.dumps(kept | {"fetched_at": kept["fetched_at"] - 25 * 3600}))
    old = sky.price(broken="offers")
    assert old["usd_h"] == 20 and old["stale"] and old["age_s"] > 25 * 3600
    file.write_text(json.dumps(kept | {"answer": kept["answer"].replace("20", "19")}))
    assert sky.price()["usd_h"] == 20, "other bytes than were fetched are not believed"


@pytest.mark.parametrize(
    ("world", "why"), [({"enabled": ""}, "no credentials"), ({"broken": "offers"}, "cannot fetch")]
)
def test_h4_the_snapshot_answers_where_no_cloud_does(sky: Sky, world: Any, why: str) -> None:
    found = sky.plan("--budget=10", **world)
    assert why in str(found["warnings"]) and "built-in catalog" in str(found["warnings"])


@pytest.mark.parametrize(
    ("flags", "world", "islands"),
    [
        ([], {}, 8),
        ([], {"score": None}, 2),
        ([], {"broken": "capacity"}, 2),
        (["--skip-capacity-check"], {"score": 1}, 2),
        (["--strict-capacity-check"], {}, 8),
        (["--strict-capacity-check"], {"score": None}, 0),
        ([], {"score": 7}, 0),
        (["--min-score=5"], {"score": 6}, 4),
        (["--min-score=0"], {"score": 3}, 1),
        ([], {"stock": 2}, 2),
        ([], {"stock": 1}, 1),
        ([], {"vcpus_free": 0}, 0),
        ([], {"vcpus_free": 350, "offers": [row("a", 20), row("a", 21, instance_type="b")]}, 3),
    ],
)
def test_h3_scores_and_quotas_limit_a_fleet(
    sky: Sky, flags: list[str], world: Any, islands: int
) -> None:
    found = sky.plan("--budget=200", *flags, code=0 if islands else 1, **world)
    assert [island["cloud"] for island in found["islands"]] == ["aws"] * islands


def test_p2_a_lower_score_is_a_way_out(sky: Sky) -> None:
    assert sky.plan("--budget=50", score=6, code=1)["ways_out"] == ["--min-score 5"]


def test_h3_a_cloud_is_asked_24_times_and_not_counted_on_beyond(sky: Sky) -> None:
    offers = [row("a", 20 + i / 10, instance_type=f"t{i}") for i in range(60)]
    sky.plan("--budget=110", offers=offers, vcpus_free=0, code=1)
    assert sum(len(call["params"].get("asks", [])) for call in sky.calls) == 24


def test_fb08_h5_offers_are_ordered_by_what_is_paid_without_suspects(sky: Sky) -> None:
    good = [row("a", 25, 50), row("b", 20, 60), row("c", None, 40), row("d", 26)]
    sky.world["offers"] = [*good, row("d", 18), row("e", 0.01), row("f", 15, instance_type=""), 7]
    offers = sky.plan("--gpu=aws:2x8xh100")["islands"][0]["offers"]
    assert [offer["usd_h"] for offer in offers] == [40, 50, 52]
    assert offers[0]["slot"] == "aws:2x8xh100@us-east-1/b[spot,type=big]"
    assert sky.plan("--gpu=aws:8xh100@us-east-1/e", code=1)["refusals"][0]["code"] == "E_PRICE"
    assert sky.price("--accept-price")["usd_h"] == 0.01


@pytest.mark.parametrize(
    ("region", "zone", "named"),
    [("us-east-1", "use1-atl2-az1", "us-east-1/use1-atl2-az1"), ("af-south-1", "a", "af-south-1")],
)
def test_a_place_that_needs_an_opt_in_is_used_only_if_the_account_has_it_or_it_is_named(
    sky: Sky, region: str, zone: str, named: str
) -> None:
    def prices(*flags: str, **more: Any) -> list[float]:
        offers = [row("use1-az6", 20), row(zone, 15, region=region, **more)]
        island = sky.plan(*flags, "--no-cache", offers=offers)["islands"][0]
        return [offer["usd_h"] for offer in island["offers"]]

    for line in (["--flops=1", "--regions=all"], ["--gpu=aws:8xh100"]):
        assert prices(*line) == [20] and prices(*line, opted_in=True) == [15, 20]
    assert prices(f"--gpu=aws:8xh100@{named}") == [15]


def test_traffic_with_a_bucket_is_free_only_in_its_region(sky: Sky) -> None:
    def cost(*flags: str, region: str | None) -> Any:
        return sky.plan(*flags, "--no-cache", bucket_region=region)["cost"]

    line = ("--gpu=aws:8xh100", "--output=s3://bucket/result", "--wire-dtype=f32")
    assert cost(*line, region="us-east-1")["copies_usd_h"] == 0
    assert {"url": "s3://bucket"} in [call["params"] for call in sky.calls]
    assert cost(*line, region=None)["copies_usd_h"] > 0
    assert cost(*line[:2], region="us-east-1")["traffic_usd_h"] == 0
    rl = ("--training-mode=rl", line[0], "--rl-store=s3://bucket/rl")
    for region in ("us-east-1", "us-west-2"):
        traffic = sky.plan(*rl, "--no-cache", bucket_region=region)["rl"]["traffic"]
        assert (traffic["releases_usd_h"] == 0) == (region == "us-east-1")


def test_the_store_bridge_tells_the_region_of_a_bucket_only_on_aws(monkeypatch: Any) -> None:
    from yeto.bridge import store, stores

    monkeypatch.setenv("YETO_S3_REGIONS", "bucket=eu-north-1")
    monkeypatch.setattr(store.aws, "endpoint", lambda: "")
    assert stores.METHODS["region"](url="s3://bucket") == {"region": "eu-north-1"}
    monkeypatch.setattr(store.aws, "endpoint", lambda: "http://127.0.0.1:1")
    assert stores.METHODS["region"](url="s3://bucket") == {"region": None}


def test_g5_a_card_is_never_guessed(sky: Sky) -> None:
    known = row("", None, 3, instance_type="gpu_1x_h100_pcie", count=1)
    offers = [known, row("", None, 20), row("", None, 20, accelerator="Z9")]
    found = sky.plan("--budget=99", enabled="lambda", offers=offers, score=None)
    assert [island["gpu"]["name"] for island in found["islands"]] == ["h100-pcie"]
    assert "unknown GPU type: H100 Z9" in str(found["warnings"])


@pytest.mark.parametrize(
    ("enabled", "fleet", "place"),
    [
        ("aws", "gcp:8xh100", "aws/us-west-2"),
        ("aws", "aws:8xh100,nebius:8xh100@eu-north1", "aws/us-east-1"),
        ("nebius", "modal:8xh100", "modal"),
    ],
)
def test_the_syncer_is_where_a_head_can_be(sky, enabled, fleet, place):
    plan = sky.plan("--gpu", fleet, enabled=enabled)
    assert plan["launch_config"]["syncer-region"] == place


def test_h3_a_sold_out_offer_hides_no_dearer_one(sky: Sky) -> None:
    """5.1: dominance comes after stock; and only AWS counts the questions."""
    kind = {"region": "US", "accelerator": "H100-SXM", "source": "RunPod's API"}
    offers = [
        row(zone, None, usd_h + i / 10, instance_type=f"t{i}", **kind)
        for i in range(30)
        for zone, usd_h in (("a", 20), ("b", 21))
    ]
    zones = [{"zone": "a", "score": 0}, {"zone": "b", "score": 9}]
    sky.world |= {"enabled": "runpod", "offers": offers, "zones": zones, "note": "a word"}
    found = sky.plan("--budget=80")
    assert [(one["zone"], one["instance_type"]) for one in found["islands"]] == [("b", "t0")] * 3
    assert sum(one["code"] == "score" for one in found["rejections"]) == 30
    assert (
        found["islands"][0]["price"]["source"] == "RunPod's API" and "a word" in found["warnings"]
    )
    assert "is currently sold out" in str(sky.plan("--gpu=runpod:8xh100@US/a")["warnings"])


def test_m1_the_host_must_hold_what_is_exchanged(sky: Sky) -> None:
    # 1.06 x (8.03 B x (12 staged + 12 uploaded) + 0.27 of a piece + 5 of a file) + 8 x 0.9
    # = 217.1 GB: 85 % of 237.8 GiB.
    sky.world["offers"] = [row("a", 20, memory_gib=237), row("b", 21, memory_gib=238)]
    found = sky.plan("--tuning=full", "--flops=1", "--max-nodes=1")
    assert found["islands"][0]["zone"] == "b"
    assert "host_memory" in [one["code"] for one in found["rejections"]]
    assert sky.price("--tuning=full")["usd_h"] == 21


def test_a_named_host_is_refused_only_if_all_its_memory_is_too_little(sky: Sky) -> None:
    # The job needs 217.1 GB, which is 202.2 GiB.
    sky.world["offers"] = [row("a", 20, memory_gib=202), row("b", 21, memory_gib=203)]
    small = sky.plan("--tuning=full", "--gpu=aws:8xh100@us-east-1/a", code=1)
    assert "too little memory" in small["refusals"][0]["what"]
    full = sky.plan("--tuning=full", "--gpu=aws:8xh100@us-east-1")
    assert full["islands"][0]["zone"] == "b"
    assert full["islands"][0]["memory"]["fits"]
    assert "may run out of RAM" in str(full["warnings"])


def test_a_head_that_moves_to_another_cloud_has_its_price(sky: Sky) -> None:
    cost = sky.plan("--gpu=aws:8xh100,3*verda:8xh100", enabled="aws verda")["cost"]
    assert cost["syncer"].startswith("verda") and cost["head_usd_h"] == 0.096
