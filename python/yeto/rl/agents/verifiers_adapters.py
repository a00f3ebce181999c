# SPDX-License-Identifier: Apache-2.0
"""Runs one episode with either API of the verifiers library.

Its default endpoint and sandbox are its vendor's, so both are replaced. Its evaluation commands,
which upload results, are not used.
"""

import inspect
import json
import os
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from pathlib import Path
from types import ModuleType
from typing import Any

from yeto.errors import YetoError
from yeto.rl.agents import verifiers_harbor
from yeto.rl.agents.apis.base import MODEL_NAME, Json
from yeto.rl.user import user_code

_PLUGIN = "yeto_taskset"
_NO_ENDPOINT = "unset://give-this-client-a-base-url"
# verifiers scores an episode that ends with one of these, and they are the policy's mistakes.
_POLICY_ERRORS = {"ToolError", "OverlongPromptError", "EmptyModelResponseError"}


class RubricAdapter:
    """An `Environment` with a rubric, as `load_environment` returns it before verifiers 0.4."""

    is_endless = needs_docker = False

    def __init__(self, environment: Any) -> None:
        import openai
        import verifiers

        self._env = environment
        if not isinstance(environment, getattr(verifiers, "Environment", ())):
            what = f"it gives a {type(environment).__name__}, not an Environment of verifiers"
            raise YetoError("E_CONFIG", what, hint="since verifiers 0.4, name the Taskset class")
        rubric = self._env.rubric
        if grouped := [f for f in rubric._get_reward_funcs() if rubric._is_group_func(f)]:
            what = f"its reward {grouped[0].__name__} scores a whole group"
            raise YetoError("E_CONFIG", what, hint="move that function to --reward-function")
        self._http = openai.DefaultAsyncHttpxClient(trust_env=False)
        self.description = f"scored by {', '.join(rubric._get_reward_func_names())}"

    def rows(self) -> Iterator[Json]:
        return iter(self._env.get_dataset())

    def serving(self) -> AbstractAsyncContextManager[Any]:
        return self._http

    async def run(self, url: str, row: Json) -> Json:
        import openai
        import verifiers

        env, is_chat = self._env, getattr(self._env, "message_type", "chat") != "completion"
        client = openai.AsyncOpenAI(
            base_url=url, api_key="unused", timeout=None, http_client=self._http
        )
        wrapper = "OpenAIChatCompletionsClient" if is_chat else "OpenAICompletionsClient"
        if hasattr(verifiers, wrapper):  # Early releases take OpenAI's client as it is.
            client = getattr(verifiers, wrapper)(client)
        task = {"example_id": 0} | {key: value for key, value in row.items() if value is not None}
        if is_chat:
            task["prompt"] = self._messages(row["prompt"])
        state = await env.rollout(task, client, MODEL_NAME, dict(env.sampling_args))
        try:
            error = state.get("error")
            if error and _POLICY_ERRORS.isdisjoint(kind.__name__ for kind in type(error).__mro__):
                return {"error": user_code.describe_error(error.__cause__ or error)}
            score = env.rubric.score_rollout
            takes_lock = "score_sem" in inspect.signature(score).parameters
            await score(state, **({"score_sem": nullcontext()} if takes_lock else {}))
        finally:
            if hasattr(env.rubric, "cleanup"):
                await env.rubric.cleanup(state)
        return {"reward": state["reward"], "metrics": state["metrics"]}

    def _messages(self, prompt: str | list[Json]) -> list[Json]:
        """Rows of the user's own get what verifiers adds to those of its data set."""
        if isinstance(prompt, str):
            prompt = [*(self._env.few_shot or ()), {"role": "user", "content": prompt}]
        if self._env.system_prompt and prompt[0]["role"] != "system":
            return [{"role": "system", "content": self._env.system_prompt}, *prompt]
        return prompt


class TasksetAdapter:
    """A `Taskset` of verifiers 0.4 or later, with the environment and harness of its module."""

    def __init__(self, taskset: Any, module: ModuleType, settings: Json) -> None:
        import verifiers.v1 as vf
        from verifiers.v1.configs.agent import agent_config_fields
        from verifiers.v1.utils import loaders

        # verifiers finds its plugins in the `__all__` of a top-level module.
        exported = {name: getattr(module, name) for name in getattr(module, "__all__", ())}
        exported = {k: v for k, v in exported.items() if vf.Taskset not in _bases(v)}
        exported[taskset.__name__] = taskset
        sys.modules[_PLUGIN] = ModuleType(_PLUGIN)
        vars(sys.modules[_PLUGIN]).update(exported, __all__=list(exported))
        for role in settings.values():
            match role:
                case {"harness": {"id": None}}:  # The harness called null was read as JSON.
                    role["harness"]["id"] = "null"
        own = {**settings.get("taskset", {}), "id": _PLUGIN}
        config = loaders.resolve_env_config(settings | {"taskset": own})
        _refuse_default_endpoints(config, "")
        roles, harnesses = agent_config_fields(config), config.agent_harnesses()
        policies = [name for name, role in roles.items() if role.client is None]
        if len(policies) != 1:
            what = f"the policy must play one agent, and would play {', '.join(policies) or 'none'}"
            hint = "give each other agent its model with --rl-env-arg AGENT.client.base_url=URL"
            raise YetoError("E_CONFIG", what, hint=hint)
        (self._role,), self._task = policies, taskset.task_type()
        self._is_harbor = any(base.__name__ == "HarborTask" for base in _bases(self._task))
        if self._is_harbor:
            verifiers_harbor.require_package()
        needs_container = self._task.NEEDS_CONTAINER or self._is_harbor
        for name, role in roles.items():
            kind = loaders.harness_class(harnesses[name].id)
            if "runtime" not in role.model_fields_set:
                isolate = kind.EXECUTES_CODE or kind.NEEDS_CONTAINER or needs_container
                runtime = vf.DockerConfig() if isolate else vf.SubprocessConfig()
                roles[name] = role.model_copy(update={"runtime": runtime})
            if name == self._role:
                self.description = f"with {kind.__name__} in the {roles[name].runtime.type} runtime"
        self.needs_docker = any(role.runtime.type == "docker" for role in roles.values())
        self._env = loaders.load_environment(config.model_copy(update=roles))
        self.is_endless = not self._env.taskset.bounded

    def rows(self) -> Iterator[Json]:
        """A task may have no prompt, or a field such as `image` that --data would misread."""
        for task in self._env.taskset:
            data = task.data
            shown = data.prompt if isinstance(data.prompt, str) else data.name
            row = {"prompt": shown or f"task {data.idx}", "task_data": data.model_dump_json()}
            if self._is_harbor and data.task_dir:
                row[verifiers_harbor.FILES] = verifiers_harbor.pack(Path(data.task_dir))
            yield row

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        async with self._env.serving():
            # A shared proxy keeps a client for each URL until it ends, and each episode has a new
            # URL. Without one, verifiers starts and closes a proxy per episode.
            self._env._interception = None
            yield

    async def run(self, url: str, row: Json) -> Json:
        given = {key: value for key, value in row.items() if value is not None}
        given = json.loads(row["task_data"]) if "task_data" in given else given
        if not (self._is_harbor and given.get("task_dir")):
            return await self._run_task(url, given)
        files = row.get(verifiers_harbor.FILES)
        with verifiers_harbor.task_folder(given["task_dir"], files) as folder:
            return await self._run_task(url, given | {"task_dir": folder})

    async def _run_task(self, url: str, given: Json) -> Json:
        import verifiers.v1 as vf
        from verifiers.v1.configs.client import EvalClientConfig

        if self._env.taskset.system_prompt is not None:
            given["system_prompt"] = self._env.taskset.system_prompt
        data = self._task.data_type().model_validate(given)
        client = EvalClientConfig(base_url=url, api_key_var="YETO_NO_KEY")
        task = self._task(data, self._env.config.taskset.task)
        episode = await self._env.run_episode(task, vf.ModelContext(MODEL_NAME, client))
        ours = [trace for trace in episode.traces if trace.agent.name == self._role]
        if not self._env.complete(episode):
            errors = [*(e for trace in episode.traces for e in trace.errors), *episode.errors]
            kinds = {error.type for trace in ours for error in trace.errors}
            return {
                "error": "; ".join(f"{one.type}: {one.message}" for one in errors) or "incomplete",
                "agent_failed": bool(kinds & {"ProviderError", "HarnessError"}),
            }
        if len(ours) != 1 or not ours[0].agent.trainable:
            return {"error": f"the environment must run `{self._role}` once, as a trainable agent"}
        scores = {name: one.score for name, one in ours[0].rewards.items() if one is not None}
        return {"reward": ours[0].reward if scores else None, "metrics": ours[0].metrics | scores}


Adapter = RubricAdapter | TasksetAdapter


def load_adapter(name: str, settings: Json) -> Adapter:
    """Call this in the main thread of a process of its own."""
    os.environ.setdefault("PRIME_INFERENCE_URL", _NO_ENDPOINT)  # For judges that a task creates.
    named = user_code.load(name)
    if any(base.__module__ == "verifiers.v1.taskset" for base in _bases(named)):
        module = sys.modules[user_code.module_name(user_code.split_name(name)[0])]
        return TasksetAdapter(named, module, settings)
    return RubricAdapter(named(**settings))


def _bases(value: Any) -> tuple[type, ...]:
    return getattr(value, "__mro__", ())


def _refuse_default_endpoints(config: Any, path: str) -> None:
    from pydantic import BaseModel
    from verifiers.v1.configs.client import PRIME_INFERENCE_HOST, BaseClientConfig

    if isinstance(config, BaseClientConfig):
        url, is_given = config.base_url, "base_url" in config.model_fields_set
        if url == _NO_ENDPOINT or (PRIME_INFERENCE_HOST in url and not is_given):
            what = f"{path}base_url is not set, and verifiers would call its vendor's service"
            raise YetoError("E_CONFIG", what, hint="set it with --rl-env-arg")
    elif isinstance(config, BaseModel | list):
        for key, value in enumerate(config) if isinstance(config, list) else config:
            _refuse_default_endpoints(value, f"{path}{key}.")
