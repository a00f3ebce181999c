# SPDX-License-Identifier: Apache-2.0
"""What commands do if their output path is a link, a pipe, or somebody's file."""

import os
import stat
from concurrent.futures import ThreadPoolExecutor

import pytest
from shared.data.agent_logs import says, write_log
from shared.runs.islands import Islands

PREVIEW = "data preview --model model --data rows.jsonl"
# The command, the name of its output, and bytes that the output has.
COMMANDS = {
    "rows": ("codex-traces log.jsonl --out {}", "out.jsonl", b'"messages"'),
    "report": ("codex-traces log.jsonl --out other.jsonl --report {}", "out.json", b"yeto.traces"),
    "preview": (PREVIEW + " --html {}", "out.html", b"Question"),
    "dashboard": ("dashboard export run --out {}", "out.html", b"<script"),
    "plot": ("plot run --out {.parent}", "loss.html", b"<html"),
    "sheet": (
        "data preview --model-kind diffusion --model pipeline --data pictures --resolution 32 "
        "--out {}",
        "out.jpg",
        b"JFIF",
    ),
}
SLOW = pytest.mark.slow(reason="it imports a large library four times")
KINDS = [pytest.param(one, marks=[SLOW] * (one in ("plot", "sheet"))) for one in COMMANDS]


@pytest.fixture(scope="module")
def yeto(tmp_path_factory):
    made = Islands(tmp_path_factory.mktemp("outputs"))
    write_log(made.folder / "log.jsonl", [says("user", "q"), says("assistant", "a")])
    made.launch("run", 1, "--max-steps=2").expect_end("SUCCEEDED")
    return made


def ok(done):
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("kind", KINDS)
def test_links_are_followed_pipes_are_filled_and_other_files_stay(yeto, tmp_path, kind):
    command, name, content = COMMANDS[kind]
    if kind == "sheet":
        from shared.diffusion.diffusion_fixtures import make_pipeline, write_pictures

        make_pipeline("sd3", yeto.folder / "pipeline")
        write_pictures(yeto.folder / "pictures", 2, (32, 32))
        yeto.use_torch()
    out, target = tmp_path / name, tmp_path / "target"
    words = command.format(out).split()

    out.symlink_to(target.name)
    for _ in range(2):  # The second replaces an earlier output.
        ok(yeto(*words))
        assert out.is_symlink() and content in target.read_bytes()

    target.write_text("my notes\n")
    done = yeto(*words)
    assert done.returncode == 64 and "not an earlier output" in done.stderr
    assert target.read_text() == "my notes\n"

    out.unlink()
    os.mkfifo(out)
    held = os.open(out, os.O_RDWR)  # Until it closes, the reader neither blocks nor ends.
    with ThreadPoolExecutor() as pool, out.open("rb") as pipe:
        received = pool.submit(pipe.read)
        try:
            ok(yeto(*words))
        finally:
            os.close(held)
        assert content in received.result() and out.is_fifo()


def test_an_input_is_not_replaced(yeto):
    before = yeto.rows.read_bytes()
    assert yeto(*PREVIEW.split(), "--html", "rows.jsonl").returncode == 64
    assert yeto.rows.read_bytes() == before


def test_converted_logs_are_private_and_rows_added_by_hand_stay(yeto, tmp_path):
    rows, report = tmp_path / "rows.jsonl", tmp_path / "report.json"
    words = "codex-traces", "log.jsonl", f"--out={rows}", f"--report={report}"
    ok(yeto(*words))
    assert {stat.S_IMODE(path.stat().st_mode) for path in (rows, report)} == {0o600}
    rows.write_text(rows.read_text() + yeto.rows.read_text())
    assert yeto(*words).returncode == 64


@pytest.mark.parametrize("command", ["export", "merge"])
def test_an_output_folder_may_be_a_link(yeto, tmp_path, command):
    (tmp_path / "disk").mkdir()
    (tmp_path / "out").symlink_to("disk")
    source = "run" if command == "export" else "out-1"
    ok(yeto(command, source, f"--out={tmp_path}/out"))
    assert (tmp_path / "out").is_symlink() and (tmp_path / "disk/yeto_manifest.json").is_file()


def test_the_syncer_refuses_a_pipe_for_its_state(yeto, tmp_path):
    os.mkfifo(pipe := tmp_path / "status.json")
    done = yeto(
        "syncer",
        f"--checkpoint={tmp_path}/checkpoint",
        f"--status={pipe}",
        "--run-id=r",
        "--learners=1",
    )
    assert "is a pipe or a device" in done.stderr and pipe.is_fifo()


def test_any_command_closes_an_open_home_but_not_a_shared_folder(tmp_path):
    yeto = Islands(tmp_path)
    yeto.env["YETO_RUNS_DIR"] = str(runs := tmp_path / "runs")
    for mode, after in ((0o755, 0o700), (0o1777, 0o1777)):
        for folder in (yeto.home, runs):
            folder.mkdir(exist_ok=True)
            folder.chmod(mode)
        ok(yeto("status"))
        assert {stat.S_IMODE(one.stat().st_mode) for one in (yeto.home, runs)} == {after}
