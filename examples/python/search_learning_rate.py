# SPDX-License-Identifier: Apache-2.0
"""Searches the learning rate with Optuna, with parallel runs and a limit on their total cost.

    pip install optuna
    python examples/python/search_learning_rate.py job.yaml --gpu aws:1xl4 --gpu aws:1xl4 \\
        --total-cost 20 --trial-cost 3

job.yaml is a config of `yeto launch` with model, data, and val-data or val-rows. This script rents
without asking. A trial starts only if its whole --max-cost fits beside what the finished trials
have cost and what the active ones may cost. Each run enforces its own limit, also if this script
is killed.
"""

import argparse
import math
import time
import uuid
from dataclasses import dataclass

import optuna

import yeto


@dataclass
class ActiveTrial:
    trial: optuna.Trial
    run: yeto.Run
    gpu: str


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


def final_loss(run: yeto.Run) -> float | None:
    """None if the run failed or was stopped by its limit, since it then has trained less."""
    try:
        if run.wait(progress=False)["state"] != "SUCCEEDED":
            print(f"run {run.name} was stopped early")
            return None
    except yeto.YetoError as error:
        print(error.what)
        run.down()  # If machines are left, this raises and ends the search.
        return None
    for line in run.metrics():
        if line.get("event") == "eval" and line["when"] == "after":
            return line.get("loss")
    raise SystemExit(f"run {run.name} has no evaluation; add val-data or val-rows to the config")


def has_ended(run: yeto.Run) -> bool:
    status = run.status()
    is_dead = any(problem["code"] == "run_dead" for problem in status["problems"])
    return is_dead or status["state"] not in ("PENDING", "RUNNING")


def search(study: optuna.Study, arguments: argparse.Namespace) -> float:
    """Returns the dollars spent."""
    free_gpus = list(arguments.gpu)
    active: list[ActiveTrial] = []
    spent = 0.0

    def can_start() -> bool:
        worst_case = spent + (len(active) + 1) * arguments.trial_cost
        is_wanted = len(study.trials) < arguments.trials
        return bool(free_gpus) and is_wanted and worst_case <= arguments.total_cost

    try:
        while active or can_start():
            while can_start():
                active.append(launch(study.ask(), free_gpus.pop(), arguments))
            time.sleep(2)  # Between two looks at the runs.
            for ended in [one for one in active if has_ended(one.run)]:
                loss = final_loss(ended.run)
                study.tell(ended.trial, math.nan if loss is None else loss)  # NaN fails the trial.
                cost = ended.run.status()["spent_usd"]
                spent += arguments.trial_cost if cost is None else cost
                print(f"{ended.run.name} ends with the held-out loss {loss}")
                active.remove(ended)
                free_gpus.append(ended.gpu)
    finally:
        for one in active:
            one.run.down()
    return spent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("config", help="a config of yeto launch, without output")
    parser.add_argument("--gpu", action="append", required=True, help="once per parallel run")
    parser.add_argument("--total-cost", type=float, required=True, help="dollars for all trials")
    parser.add_argument("--trial-cost", type=float, required=True, help="dollars for one trial")
    parser.add_argument("--trials", type=int, default=12)
    arguments = parser.parse_args()

    sampler = optuna.samplers.TPESampler(n_startup_trials=4, seed=0)
    study = optuna.create_study(study_name=f"lr-{uuid.uuid4().hex[:6]}", sampler=sampler)
    spent = search(study, arguments)
    print(f"{len(study.trials)} trials cost ${spent:.2f} of ${arguments.total_cost:.2f}")
    if not study.get_trials(states=[optuna.trial.TrialState.COMPLETE]):
        raise SystemExit("no trial has finished; see the messages above, or raise the limits")
    print(f"best: run {study.best_trial.user_attrs['run']} with {study.best_params}")


if __name__ == "__main__":
    main()
