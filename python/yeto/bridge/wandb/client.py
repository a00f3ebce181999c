# SPDX-License-Identifier: Apache-2.0
"""The only module that uses W&B's client. It changes the variables and the working directory of
its process. After an error the process should end; the next one continues the upload."""

import atexit
import json
import os
import sys
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from yeto.bridge.rpc import progress
from yeto.bridge.wandb.rows import SYNCER, TICK_S, RowReader, step_key
from yeto.bridge.wandb.source import Source, Target
from yeto.errors import YetoError, first_line, install_hint

DEFAULT_PROJECT = "yeto"
_VERIFY_S = 8
_FINISH_THREADS = 64
# The client's other variables could rename or merge our runs, or add to what is sent.
_VARIABLES = (
    "API_KEY BASE_URL IDENTITY_TOKEN_FILE CREDENTIALS_FILE CONFIG_DIR CACHE_DIR DATA_DIR "
    "INSECURE_DISABLE_SSL TAGS X_FILE_STREAM_TRANSMIT_INTERVAL _SERVICE_WAIT INIT_TIMEOUT"
)
# The client resumes a run with the same fields, but does not pass them on: run.step stays 0.
_LAST_ROW = """query LastRow($entity: String, $project: String, $name: String!) {
  model(name: $project, entityName: $entity) { bucket(name: $name) { historyTail } }
}"""
_SETTINGS = {
    # By default the client records the command line, the host, git, packages and the console.
    "x_disable_meta": True,
    "x_disable_machine_info": True,
    "x_disable_stats": True,
    "x_disable_viewer": True,
    "x_save_requirements": False,
    "disable_git": True,
    "save_code": False,
    "sagemaker_disable": True,
    "console": "off",
    "host": "yeto",
    "program": "yeto",
    "silent": True,
    "symlink": False,
    "finish_timeout_raises": True,
}


class _Messages:
    """Receives what the client would print. Only there does it say that the server has rejected
    rows, after which it sends no more."""

    rejected = False

    def info(self, message: str) -> None:
        pass

    def warning(self, message: str) -> None:
        self.rejected |= "Fatal error" in message
        print(message, file=sys.stderr)

    error = warning


@dataclass(frozen=True)
class Login:
    url: str
    key: str | None = field(repr=False)  # None with an identity token.


class Client:
    def __init__(self, folder: Path, target: Target) -> None:
        """The client's files go to `folder`/wandb. Uses no network."""
        kept = {f"WANDB_{name}" for name in _VARIABLES.split()}
        for name in [one for one in os.environ if one.startswith("WANDB_") and one not in kept]:
            del os.environ[name]
        os.environ["WANDB_ERROR_REPORTING"] = "false"
        os.chdir(folder)  # The client sends a config-defaults.yaml that it finds there.
        try:
            import wandb
            from wandb.apis.public.service_api import ServiceApi
            from wandb.sdk.lib.service.service_connection import WandbApiFailedError
        except ImportError as error:
            what = f"the W&B client is not installed: {error}"
            raise YetoError("E_SETUP", what, sys.executable, install_hint("wandb")) from error
        self._wandb = wandb
        self._messages = _Messages()
        self._online = target.online
        try:
            settings = wandb.Settings(
                **_SETTINGS,
                mode="online" if target.online else "offline",
                project=target.project or DEFAULT_PROJECT,
                root_dir=str(folder),
                **({"entity": target.entity} if target.entity else {}),
            )
            self._settings = wandb.setup(settings).settings
        except (wandb.Error, ValueError) as error:
            hint = "check --wandb-project, WANDB_BASE_URL and the other WANDB_ variables"
            raise YetoError("E_CONFIG", f"W&B: {first_line(error)}", hint=hint) from error
        self._api = ServiceApi(self._settings)
        self._api_error = WandbApiFailedError
        wandb.termsetup(self._settings, self._messages)
        atexit.register(wandb.teardown, exit_code=1)  # A run that is still open is incomplete.

    def log_in(self) -> Login:
        """Finds the key as the client does, without asking the server or the user."""
        hint = "run wandb login, or set WANDB_API_KEY"
        try:
            found = self._wandb.login(prompt=False, verify=False)
        except self._wandb.Error as error:
            raise YetoError("E_CREDENTIALS", f"W&B: {first_line(error)}", hint=hint) from error
        if not found:
            raise YetoError(
                "E_CREDENTIALS", "there is no API key for W&B", self._settings.base_url, hint
            )
        return Login(self._settings.base_url, self._settings.api_key)

    def verify(self) -> str:
        """Raises YetoError if the server rejects the login. Returns a note if it does not answer,
        which the client's own check would report as a wrong key."""
        url = self._settings.base_url
        try:
            if self._api.execute_graphql("query Viewer { viewer { id } }", {}, _VERIFY_S)["viewer"]:
                return ""
        except self._api_error as error:
            status = error.response.http_status if error.response else 0
            if status != 401:
                cause = f"answers with HTTP status {status}" if status else "cannot be reached"
                return f"the W&B server {url} {cause}"
        hint = "run wandb login --relogin, or correct WANDB_API_KEY"
        raise YetoError("E_CREDENTIALS", "W&B has rejected the API key", url, hint)

    def open(self, source: Source, owner: int, finish_s: float) -> Any:
        """The W&B run of an island or the syncer; online, the one that the server has already."""
        part = "syncer" if owner == SYNCER else f"island-{owner}"
        own = {} if owner == SYNCER else {"island": owner, "hardware": source.hardware.get(owner)}
        try:
            run = self._wandb.init(
                id=f"{source.id}-{part}",
                name=f"{source.group}-{part}",
                group=source.group,
                job_type=part.partition("-")[0],
                config=source.config | own,
                resume="allow" if self._online else None,
                reinit="create_new",
                # W&B's stop button would interrupt this process. It cannot stop a run of Yeto.
                settings=self._wandb.Settings(finish_timeout=finish_s, stop_fn=lambda: None),
            )
        except (self._wandb.Error, TimeoutError) as error:
            what = f"cannot open a run on W&B: {first_line(error)}"
            hint = "check the network, the API key, the project and the entity"
            raise YetoError("E_UNREACHABLE", what, self._settings.base_url, hint) from error
        run.define_metric(step_key(owner))
        run.define_metric("*", step_metric=step_key(owner))
        return run

    def last_time(self, run: Any) -> float:
        """The time of the last row that the server had when the run was opened, or 0."""
        if not run.resumed:
            return 0
        names = {"entity": run.entity, "project": run.project, "name": run.id}
        try:
            answer = self._api.execute_graphql(_LAST_ROW, names, self._settings.init_timeout)
            rows = json.loads(answer["model"]["bucket"]["historyTail"])
            return json.loads(rows[-1])["_timestamp"] if rows else 0
        except (self._api_error, KeyError, TypeError, ValueError) as error:
            what = f"W&B does not say which rows it has: {first_line(error)}"
            raise YetoError("E_UNREACHABLE", what, run.url, "try again later") from error

    def check_accepted(self) -> None:
        if self._messages.rejected:
            hint = "check that the API key may write to the project, and try again"
            raise YetoError("E_UNREACHABLE", "W&B has rejected rows", self._settings.base_url, hint)


class Upload:
    """Sends the rows of one run. `finish_s` limits the wait for the server at the end."""

    def __init__(self, client: Client, source: Source, finish_s: float) -> None:
        self.added = 0
        self.skipped = 0  # Rows that W&B had already.
        self.reader = RowReader(source.tape, source.islands)
        self._client = client
        self._source = source
        self._finish_s = finish_s
        self._runs: dict[int, Any] = {}
        self._sent_until: dict[int, float] = {}

    def send(self) -> None:
        """Hands the new rows to the client, which sends them in the background."""
        for row in self.reader.read():
            if row.owner not in self._runs:
                run = self._client.open(self._source, row.owner, self._finish_s)
                if not self._runs:
                    place = run.settings.wandb_dir if run.offline else run.project_url
                    print(f"W&B group {self._source.group}: {place}", file=sys.stderr)
                self._runs[row.owner] = run
                self._sent_until[row.owner] = self._client.last_time(run)
            # By time and not by count: a replaced head node has lost some lines that were sent.
            if row.time > self._sent_until[row.owner] + TICK_S / 2:
                self._runs[row.owner].log(row.values | {"_timestamp": row.time})
                self.added += 1
            else:
                self.skipped += 1
            progress()
        self._client.check_accepted()

    def finish(self, failed: Collection[int]) -> None:
        """Sends the rest, and waits until the server has it. If SYNCER has failed, all have."""
        self.send()

        def finish_one(owner: int) -> None:
            self._runs[owner].finish(exit_code=int(owner in failed or SYNCER in failed))

        try:
            with ThreadPoolExecutor(_FINISH_THREADS) as pool:
                list(pool.map(finish_one, self._runs))
        except TimeoutError as error:
            what = f"W&B has not taken all rows within {self._finish_s:g} s"
            raise YetoError("E_TIMEOUT", what, hint="try again later") from error
        self._client.check_accepted()

    def report(self) -> str:
        return (
            f"{self.added} rows added to {len(self._runs)} W&B runs, "
            f"{self.skipped} were there already, {self.reader.damaged} damaged lines skipped"
        )
