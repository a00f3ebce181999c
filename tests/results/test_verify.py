# SPDX-License-Identifier: Apache-2.0
"""Goal: the commands of docs/guide/provenance.md work, and find a changed byte where it is.

Method: the real executable ($YETO_BIN) on an artifact with base and rows, all made by hand.
"""

import hashlib
import json
import os
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
from shared.runs.doc_page import DocPage

HEADER = b'{"w":{"dtype":"F32","shape":[1],"data_offsets":[0,4]}}'
WEIGHTS = len(HEADER).to_bytes(8, "little") + HEADER + bytes(4)  # a safetensors file
ROWS = ("rows.jsonl", "heldout.jsonl")


def tree(files: dict[str, bytes]) -> str:
    lines = [f"{digest(text)} {len(text)} {name}\n" for name, text in sorted(files.items())]
    return digest("".join(lines).encode())


def digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


@pytest.fixture
def page(tmp_path: Path) -> DocPage:
    page = DocPage("guide/provenance.md", tmp_path / "work")
    base = {"config.json": b"{}", "tokenizer.json": b"{}", "model.safetensors": WEIGHTS}
    files = {"adapter_config.json": b"{}", "adapter_model.safetensors": WEIGHTS}
    places = {"SmolLM2-135M-Instruct": base, "adapter": files}
    for place, content in places.items():
        (page.folder / place).mkdir()
        for name, text in content.items():
            (page.folder / place / name).write_bytes(text)
    for name in ROWS:
        (page.folder / name).write_text(f'{{"text": "{name}"}}\n')
    manifest: dict[str, Any] = {
        "schema": "yeto.manifest/1",
        "kind": "adapter",
        "base": {"id": "SmolLM2-135M-Instruct", "tree_sha256": tree(base)},
        "data": [{"id": name, "content_sha256": "0" * 64} for name in ROWS],
        "files": {n: {"bytes": len(t), "sha256": digest(t)} for n, t in files.items()},
        "tree_sha256": tree(files),
    }
    write_manifest(page, manifest)
    # A mismatch says what was found.
    links = verify(page, *(f"--data={name}" for name in ROWS), code=82)
    found = re.findall(r"found ([0-9a-f]{64})", " ".join(link["text"] for link in links))
    manifest["data"] = [{"id": n, "content_sha256": d} for n, d in zip(ROWS, found, strict=True)]
    write_manifest(page, manifest)
    return page


def write_manifest(page: DocPage, manifest: dict[str, Any]) -> None:
    (page.folder / "adapter" / "yeto_manifest.json").write_text(json.dumps(manifest))


def yeto(page: DocPage, *words: str, code: int = 0) -> Any:
    """The answer in JSON."""
    done = subprocess.run(
        [os.environ["YETO_BIN"], *words, "-o", "json"],
        cwd=page.folder,
        env=page.env,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    assert "MC4CAQ" not in done.stdout + done.stderr, "a private key is shown"
    return json.loads(done.stdout)


def verify(page: DocPage, *flags: str, code: int = 0) -> list[dict[str, str]]:
    return yeto(page, "verify", "adapter", *flags, code=code)["links"]


def verdicts(links: list[dict[str, str]]) -> dict[str, str]:
    return {link["link"]: link["verdict"] for link in links}


def test_the_page_works_and_a_changed_byte_is_found_in_its_link(page: DocPage) -> None:
    page.text = page.text.replace("sft-adapter", "adapter")
    page.type_all()
    deep = ["--deep", "--base=SmolLM2-135M-Instruct"]
    found = verdicts(verify(page, *deep))
    assert [found[name] for name in ("files", "signature", "base", "run")] == [
        *("ok", "ok", "ok", "unknown"),
    ]
    verify(page, *deep, "--strict", code=82)
    (page.folder / "adapter" / "adapter_config.json").write_bytes(b"[]")
    links = verify(page, *deep, code=82)
    assert links[0]["verdict"] == "mismatch" and "adapter_config.json" in links[0]["text"]
    (page.folder / "adapter" / "adapter_config.json").write_bytes(b"{}")
    (page.folder / "SmolLM2-135M-Instruct" / "config.json").write_bytes(b"[]")
    assert verdicts(verify(page, *deep, code=82))["base"] == "mismatch"


@pytest.mark.parametrize(
    ("link", "file"),
    [
        ("files", "adapter/adapter_model.safetensors"),
        ("base", "SmolLM2-135M-Instruct/model.safetensors"),
    ],
)
def test_a_changed_weight_is_found_without_deep(page: DocPage, link: str, file: str) -> None:
    base = "--base=SmolLM2-135M-Instruct"
    assert verdicts(verify(page, base))[link] == "ok"
    (page.folder / file).write_bytes(WEIGHTS[:-1] + bytes([WEIGHTS[-1] ^ 1]))
    assert verdicts(verify(page, base, code=82))[link] == "mismatch"


def test_changed_weights_are_not_signed(page: DocPage) -> None:
    page.run("openssl genpkey -algorithm ed25519 -out one.key")
    weights = page.folder / "adapter" / "adapter_model.safetensors"
    weights.write_bytes(WEIGHTS[:-1] + bytes([WEIGHTS[-1] ^ 1]))
    yeto(page, "sign", "adapter", "--signing-key", "one.key", code=82)
    assert not (page.folder / "adapter" / "yeto_manifest.sig").exists()


def test_who_signs_and_who_must_have_signed(page: DocPage) -> None:
    assert verdicts(verify(page))["signature"] == "unknown"
    for name in ("one", "two"):
        page.run(f"openssl genpkey -algorithm ed25519 -out {name}.key")
    key = yeto(page, "sign", "adapter", "--signing-key", "one.key")["signer"]
    assert verdicts(verify(page, "--signer", key))["signature"] == "ok"
    assert verdicts(verify(page, "--signer=two.key", code=82))["signature"] == "mismatch"
    verify(page, "--signer=two.key", "--signer=one.key")
    manifest = page.folder / "adapter" / "yeto_manifest.json"
    manifest.write_text(manifest.read_text() + "\n")
    assert verdicts(verify(page, code=82))["signature"] == "mismatch"


def test_keys_that_cannot_sign_are_refused(page: DocPage) -> None:
    def refusal(key: str, code: int) -> dict[str, Any]:
        words = ["sign", "adapter", "--signing-key", key]
        error = yeto(page, *words, code=code)["errors"][0]
        assert not (page.folder / "adapter" / "yeto_manifest.sig").exists()
        return error

    assert refusal("none.key", 66)["code"] == "E_NOT_FOUND"
    page.run("openssl genpkey -algorithm ed25519 -out run.key")
    (page.folder / "run.key").chmod(0o644)
    assert "chmod 600" in refusal("run.key", 77)["hint"][0]
    page.run("openssl genpkey -algorithm x25519 -out other.key")
    assert "Ed25519" in refusal("other.key", 65)["what"]
    pem = "-----BEGIN PRIVATE KEY-----\nMC4"
    done = subprocess.run(
        [os.environ["YETO_BIN"], "sign", "adapter", "--signing-key", pem],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 64 and "command line contains a private key" in done.stderr
    assert "MC4" not in done.stdout + done.stderr


def test_what_is_no_artifact_is_refused(page: DocPage) -> None:
    (page.folder / "adapter" / "yeto_manifest.json").unlink()
    assert yeto(page, "verify", "adapter", code=66)["errors"][0]["code"] == "E_NOT_FOUND"


def test_a_file_that_was_added_is_a_mismatch(page: DocPage) -> None:
    for name in ("README.md", ".gitattributes"):
        (page.folder / "adapter" / name).write_text("as the Hub adds it")
    assert verdicts(verify(page))["files"] == "ok"
    (page.folder / "adapter" / "model.safetensors").write_bytes(WEIGHTS)
    assert "model.safetensors is not listed in the manifest" in verify(page, code=82)[0]["text"]
