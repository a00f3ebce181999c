# SPDX-License-Identifier: Apache-2.0
"""Searches the learning rate with Optuna, with parallel runs and a limit on their total cost.

    pip install optuna
    python examples/python/search_learning_rate.py job.yaml --gpu aws:1xl4 --gpu aws:1xl4 \\
        --total-cost 20 --trial-cost 3

job.yaml is a config of `yeto launch` with model, data, and val-data or val-rows. This script rents
without asking. A trial starts only if its whole --max-cost fits beside what the finished trials
have cost and what the active ones may cost. Each run enforces its own limit, also if this script
is killed. After two trials in a row without a result, the active ones finish and no other starts.
"""

import argparse
import math
import re
import subprocess
import sys
import time
import uuid
from dataclasses import dataclass

import optuna

import yeto

EXIT_WORSE = 12  # The result is worse than the start, which the search can learn from.
FAILURES_MAX = 2  # Trials in a row without a result.
STATUS_ERRORS_MAX = 150  # In a row, before a run is given up.


@dataclass
class ActiveTrial:
    trial: optuna.Trial
    run: yeto.Run
    gpu: str
    status_errors: int = 0
    cost: float | None = None  # Known once the run has ended.


def require_validation_data(config: str) -> None:
    command = [sys.executable, "-m", "yeto", "launch", "--config", config, "--print-config"]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True)
    if done.returncode != 0:
        raise SystemExit(done.returncode)
    if not re.search(r"^val-(data:|(rows|fraction): .*[1-9])", done.stdout, re.MULTILINE):
        raise SystemExit(f"{config} has no validation data; add val-data or val-rows")


def launch(trial: optuna.Trial, gpu: str, arguments: argparse.Namespace) -> ActiveTrial:
    run = yeto.launch(
        config=arguments.config,
        name=f"{trial.study.study_name}-{trial.number}",
        gpu=gpu,
        learning_rate=trial.suggest_float("learning_rate", 1e-5, 1e-2, log=True),
        max_cost=arguments.trial_cost,
        yes=True,
    )
    trial.set_user_attr("run", run.name)
    print(f"{run.name} starts with {trial.params}")
    return ActiveTrial(trial, run, gpu)


def terminate(run: yeto.Run) -> bool:
    """False if machines may be left."""
    try:
        run.down()
    except yeto.YetoError as error:
        print(f"{error.what}; machines may be left, so run: yeto down {run.name}")
        return False
    return True


def final_score(run: yeto.Run) -> float:
    """Lower is better. Raises YetoError if a failure or the cost limit has cut the run short."""
    (row,) = yeto.compare(run).runs
    if row.score is None or row.exit not in (0, EXIT_WORSE):
        raise yeto.YetoError("E_RUN_FAILED", f"run {run.name} is {row.state}, exit code {row.exit}")
    return row.score if row.metric == "loss" else -row.score


def has_ended(one: ActiveTrial) -> bool:
    try:
        status = one.run.status()
    except yeto.YetoError as error:
        print(f"run {one.run.name} has no status: {error.what}")
        one.status_errors += 1
        return one.status_errors >= STATUS_ERRORS_MAX
    one.status_errors = 0
    if status["state"] in ("PENDING", "RUNNING"):
        return any(problem["code"] == "run_dead" for problem in status["problems"])
    one.cost = status["spent_usd"]
    return True


def search(study: optuna.Study, arguments: argparse.Namespace) -> float:
    """Returns the dollars spent."""
    free_gpus = list(arguments.gpu)
    active: list[ActiveTrial] = []
    spent = 0.0
    failures = 0
    is_closing = False

    def can_start() -> bool:
        worst_case = spent + (len(active) + 1) * arguments.trial_cost
        is_wanted = len(study.trials) < arguments.trials and not is_closing
        return bool(free_gpus) and is_wanted and worst_case <= arguments.total_cost

    def record(trial: optuna.Trial, loss: float | None) -> None:
        nonlocal failures, is_closing
        study.tell(trial, math.nan if loss is None else loss)  # NaN fails the trial.
        failures = failures + 1 if loss is None else 0
        if failures == FAILURES_MAX:
            print(f"{failures} trials in a row have no result, so no other will start")
            is_closing = True

    try:
        while active or can_start():
            while can_start():
                trial = study.ask()
                gpu = free_gpus.pop()
                try:
                    active.append(launch(trial, gpu, arguments))
                except yeto.YetoError as error:
                    print(f"{gpu} is left out from now on: {error.text()}")
                    record(trial, None)
            time.sleep(2)  # Between two looks at the runs.
            for ended in [one for one in active if has_ended(one)]:
                try:
                    loss = final_score(ended.run)
                except yeto.YetoError as error:
                    print(error.what)
                    loss = None
                    if not terminate(ended.run):
                        is_closing = True  # The total cost is no longer known.
                print(f"{ended.run.name} ends with the value {loss}")
                record(ended.trial, loss)
                spent += arguments.trial_cost if ended.cost is None else ended.cost
                active.remove(ended)
                free_gpus.append(ended.gpu)
    finally:  # Such as after Ctrl-C.
        for one in active:
            terminate(one.run)
    return spent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("config", help="a config of yeto launch, without output")
    parser.add_argument("--gpu", action="append", required=True, help="once per parallel run")
    parser.add_argument("--total-cost", type=float, required=True, help="dollars for all trials")
    parser.add_argument("--trial-cost", type=float, required=True, help="dollars for one trial")
    parser.add_argument("--trials", type=int, default=12)
    arguments = parser.parse_args()
    require_validation_data(arguments.config)

    sampler = optuna.samplers.TPESampler(n_startup_trials=4, seed=0)
    study = optuna.create_study(study_name=f"lr-{uuid.uuid4().hex[:6]}", sampler=sampler)
    spent = search(study, arguments)
    print(f"{len(study.trials)} trials cost ${spent:.2f} of ${arguments.total_cost:.2f}")
    if not (finished := study.get_trials(states=[optuna.trial.TrialState.COMPLETE])):
        raise SystemExit("no trial has finished; see the messages above, or raise the limits")
    print(yeto.compare(*(trial.user_attrs["run"] for trial in finished)))


if __name__ == "__main__":
    main()
