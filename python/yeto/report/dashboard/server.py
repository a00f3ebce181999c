# SPDX-License-Identifier: Apache-2.0
"""The live dashboard: GET routes on loopback, behind a token."""

import asyncio
import re
import secrets
import signal
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

from aiohttp import web

from yeto.errors import YetoError
from yeto.report.dashboard.document import run_document
from yeto.report.dashboard.history import History, metrics_files
from yeto.report.dashboard.images import find_image, mark_images
from yeto.report.dashboard.native import Json, Native, recent_rollouts
from yeto.report.dashboard.page import RUNS_MAX, render, to_json

_PREVIEW_BYTES = 16 << 20  # While more than this is unread, the page gets a preview.
_PAINT_S = 1  # A long read waits so long, which leaves the CPU to the browser's first paint.
_REFRESH_S = 10
_LOG_LINES = 300
_LOOPBACK = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d+)?", re.IGNORECASE)
_LISTED = (
    *("name", "state", "phase", "finished_early", "age_s", "progress", "eta_s", "loss"),
    *("heldout_metric", "heldout_score", "tokens_per_s", "usd_per_h", "spent_usd"),
)

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class _OpenRun:
    def __init__(self, native: Native, folder: Path) -> None:
        self.folder = folder
        self.refresh_error = ""
        self.needs_refresh = False  # It is remote, is being looked at, and may have news.
        self._was_active = True
        self._native = native
        self._history: History | None = None
        self._preview: History | None = None
        self._reading: asyncio.Task[None] | None = None
        self._lock = asyncio.Lock()

    async def document(self) -> Json:
        async with self._lock:
            overview = await asyncio.to_thread(self._native.overview, self.folder)
            is_remote = overview["heard"] is not None and not (self.folder / "mirror").exists()
            self.needs_refresh |= is_remote and (overview["active"] or self._was_active)
            self._was_active = overview["active"]
            if self._history is None:
                tape = self.folder / "events" / "syncer.jsonl"
                self._history = History(tape, len(overview["status"]["islands"]))
            history = self._history
            if self._reading is None or self._reading.done():
                history.follow(metrics_files(self.folder))
                is_long = history.bytes_unread() > _PREVIEW_BYTES
                self._preview = history.preview() if is_long else None
                self._reading = asyncio.create_task(_read(history, _PAINT_S * is_long))
            if self._preview is None:
                await self._reading
            document = run_document(overview, self._preview or history)
        if self._preview:
            done = history.bytes_read()
            document["read_share"] = done / ((done + history.bytes_unread()) or 1)
        document["refresh_error"] = self.refresh_error if overview["active"] else ""
        mark_images(document, self.folder)
        return document

    def close(self) -> None:
        if self._reading and self._preview:
            self._reading.cancel()


async def _read(history: History, delay_s: float) -> None:
    await asyncio.sleep(delay_s)
    for _ in history.read():
        await asyncio.sleep(0)  # Lets requests be answered meanwhile.


class Dashboard:
    def __init__(self, native: Native, folder: Path | None) -> None:
        """`folder` is the run that the page opens with; without one it opens with the list."""
        self.token = secrets.token_urlsafe(24)
        self.first = folder.name if folder else None
        self._native, self._page = native, render(None)
        self._named = {folder.name: folder} if folder else {}
        self._folders = dict(self._named)  # A request names a key of this, and never a path.
        self._open: dict[str, _OpenRun] = {}
        self._rollouts_lock = asyncio.Lock()

    def application(self) -> web.Application:
        app = web.Application(middlewares=[self._guard])
        app.on_response_prepare.append(self._add_headers)
        app.router.add_get("/", self._index)
        app.router.add_get("/api/runs", self._runs)
        app.router.add_get("/api/run", self._run)
        app.router.add_get("/api/compare", self._compare)
        app.router.add_get("/api/logs", self._logs)
        app.router.add_get("/api/rollouts", self._rollouts)
        app.router.add_get("/api/image", self._image)
        return app

    async def refresh_remote_runs(self) -> None:
        """Downloads their new events in the background, so that no request waits for a network."""
        while True:
            remote = [run for run in self._open.values() if run.needs_refresh]
            for run in remote:
                run.needs_refresh = False
                try:
                    await asyncio.to_thread(self._native.refresh, run.folder)
                    run.refresh_error = ""
                except YetoError as error:
                    run.refresh_error = error.what
            await asyncio.sleep(_REFRESH_S if remote else 0.5)

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if not _LOOPBACK.fullmatch(request.headers.get("Host", "")):
            raise web.HTTPForbidden(text="The Host header must be 127.0.0.1 or localhost.\n")
        given = request.query.get("token", "").encode(errors="replace")
        if not secrets.compare_digest(given, self.token.encode()):
            raise web.HTTPForbidden(
                text="Open the address that yeto dashboard serve printed, with its token.\n"
            )
        try:
            return await handler(request)
        except YetoError as error:
            raise web.HTTPServiceUnavailable(text=error.what) from None

    async def _add_headers(self, _: web.Request, response: web.StreamResponse) -> None:
        response.headers.update(
            {
                "Content-Security-Policy": f"{self._page.policy}; frame-ancestors 'none'",
                "Cache-Control": "no-store",
                "Cross-Origin-Resource-Policy": "same-origin",
                "Referrer-Policy": "no-referrer",
                "X-Content-Type-Options": "nosniff",
            }
        )

    async def _index(self, _: web.Request) -> web.Response:
        return web.Response(text=self._page.html, content_type="text/html")

    async def _list(self) -> list[Json]:
        runs = await asyncio.to_thread(self._native.runs)
        self._folders |= {Path(run["folder"]).name: Path(run["folder"]) for run in runs}
        self._folders |= self._named
        return runs

    async def _runs(self, _: web.Request) -> web.Response:
        return _json([_list_entry(run) for run in reversed(await self._list())])

    async def _folder(self, request: web.Request) -> Path:
        return await self._folder_named(request.query.get("run", ""))

    async def _folder_named(self, name: str) -> Path:
        if name not in self._folders:
            await self._list()
        if name not in self._folders or not self._folders[name].is_dir():
            raise web.HTTPNotFound(text="There is no such run.")
        return self._folders[name]

    async def _run(self, request: web.Request) -> web.Response:
        folder = await self._folder(request)
        run = self._open.pop(folder.name, None) or _OpenRun(self._native, folder)
        self._open[folder.name] = run
        if len(self._open) > RUNS_MAX:  # Forgets the run that was asked for least recently.
            self._open.pop(next(iter(self._open))).close()
        return _json(await run.document())

    async def _compare(self, request: web.Request) -> web.Response:
        names = request.query.get("runs", "").split("/")[:RUNS_MAX]
        folders = [await self._folder_named(name) for name in names]
        return _json(await asyncio.to_thread(self._native.compare, folders))

    async def _logs(self, request: web.Request) -> web.Response:
        folder = await self._folder(request)
        island = str(_island(request)) if "island" in request.query else "none"
        return _json(await asyncio.to_thread(self._native.logs, folder, _LOG_LINES, island))

    async def _rollouts(self, request: web.Request) -> web.Response:
        folder = await self._folder(request)
        async with self._rollouts_lock:
            overview = await asyncio.to_thread(self._native.overview, folder)
            return _json(await asyncio.to_thread(recent_rollouts, folder, overview))

    async def _image(self, request: web.Request) -> web.Response:
        name = request.query.get("name", "")
        found = find_image(await self._folder(request), _island(request), name)
        if found is None:
            raise web.HTTPNotFound(text="There is no such image.")
        return web.Response(body=found[0].read_bytes(), content_type="image/jpeg")


def _island(request: web.Request) -> int:
    if not re.fullmatch(r"[0-9]{1,4}", island := request.query.get("island", "")):
        raise web.HTTPBadRequest(text="The island must be a number.")
    return int(island)


def _list_entry(run: Json) -> Json:
    status = run["status"]
    return {key: status[key] for key in _LISTED} | {
        "id": Path(run["folder"]).name,
        "reward": status.get("rl", {}).get("reward"),
        "islands": len(status["islands"]),
        "running": sum(island["state"] == "RUNNING" for island in status["islands"]),
        "problems": len(status["problems"]),
    }


def _json(value: Any) -> web.Response:
    return web.Response(text=to_json(value), content_type="application/json")


async def serve(native: Native, folder: Path | None, port: int, say: Callable[[str], None]) -> None:
    """Passes the page's address to `say`, and serves until SIGINT or SIGTERM."""
    dashboard = Dashboard(native, folder)
    try:
        listener = socket.create_server(("127.0.0.1", port))
    except OSError as error:
        what = f"cannot listen on port {port}: {error.strerror}"
        raise YetoError("E_IO", what, "--port", "choose another port, or leave it out") from None
    runner = web.AppRunner(dashboard.application(), access_log=None, shutdown_timeout=1)
    await runner.setup()
    await web.SockSite(runner, listener).start()
    refreshing = asyncio.create_task(dashboard.refresh_remote_runs())
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, refreshing.cancel)
    place = f"#run={quote(dashboard.first)}" if dashboard.first else ""
    say(f"http://127.0.0.1:{listener.getsockname()[1]}/?token={dashboard.token}{place}")
    with suppress(asyncio.CancelledError):
        await refreshing
    await runner.cleanup()
