# SPDX-License-Identifier: Apache-2.0
"""Turns the scores and answers of a finished `Evaluation` into its report."""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace

from yeto.inference.calls import CHECKS, Outcome, are_same_calls
from yeto.inference.classes import Classes
from yeto.inference.evaluation import FAILURE_HINT, Candidate, Evaluation
from yeto.inference.ranking import Better, Pairing
from yeto.inference.report import (
    CallReport,
    Record,
    Report,
    ServerReport,
    choose_examples,
    joined_notes,
)
from yeto.inference.scoring import is_match
from yeto.inference.server import Server
from yeto.rl.agents.call_formats import Call
from yeto.rl.scoring.intervals import SESSIONS_MIN, Metric, compare

_OF_WHOLE_ROWS = ("loss", "rejected_loss", "chosen_wins", "margin")
_ORDER = (
    *_OF_WHOLE_ROWS,
    "call_match",
    "tool_match",
    "exact_match",
    "macro_f1",
    "reward",
    "answer_tokens",
    *CHECKS,
)
# Of any other metric, more is better.
_BETTER: dict[str, Better] = {"loss": "lower", "rejected_loss": None, "answer_tokens": None}


def report_of(done: Evaluation) -> Report:
    rows, records = done.forms[0].rows, done.records
    sources = {name: one.source for name, one in done.candidates.items()}
    notes = joined_notes({form.name: form.rows.notes for form in done.forms})
    report = Report(sources, notes, rows.kind)
    _add_metrics(done, report)
    if any(one.sessions and one.sessions < SESSIONS_MIN for one in report.rankings):
        report.notes.append(
            f"an interval needs at least {SESSIONS_MIN} sessions, because the turns of a "
            "session are not independent; other sessions may score very differently"
        )
    if shortened := [one.name for one in records if one.shortened]:
        report.shortened_prompts = len(shortened)
        report.notes.append(
            f"prompts whose history was shortened to fit: {len(shortened):,} of "
            f"{len(records):,}, such as {shortened[0]}"
        )
    if others := dict.fromkeys(name for one in records for name in one.other_prompts):
        report.notes.append(
            f"{', '.join(others)}: asked as trained, with other prompts than {done.forms[0].name}; "
            "the examples show the latter's, and --out has all"
        )
    if rows.turns:
        report.tool_calls = _call_report(done, report)
    elif (match := report.metrics.get("exact_match")) and not match.result.value:
        hint = "--reward-function, such as math, can score free text"
        report.notes.append(f"exact_match compares whole answers; {hint}")
    if done.server:
        _add_server(done, done.server, report)
    report.examples = choose_examples(records, done.request.examples)
    if records:
        _add_answer_notes(done, report)
    return report


def _add_metrics(done: Evaluation, report: Report) -> None:
    names = {name for one in done.candidates.values() for name in one.totals} | {"macro_f1"}
    apart = []
    for name in sorted(names, key=lambda one: (_ORDER.index(one.split("/")[0]), one)):
        if name == "macro_f1" and (classes := _classes(done)):
            report.add(name, "higher", list(done.candidates), classes.macro_f1())
            report.confusions = classes.confusions(report.results[0])
        scales: dict[Hashable, list[Candidate]] = defaultdict(list)
        for one in done.candidates.values():
            if name in one.totals:
                scales[one.form.scale(name)].append(one)
        apart += [name] * (len(scales) > 1)
        for alike in scales.values():
            # Models without a row in common still get their own scores.
            for group in [alike] if _shared_keys(name, alike) else [[one] for one in alike]:
                models = [one.name for one in group]
                report.add(name, _BETTER.get(name, "higher"), models, _pairing(done, name, group))
    if apart:
        report.notes.append(
            f"{', '.join(apart)}: only models that score the same tokens are compared; these "
            "differ in their tokenizer, their template or the tokens that were trained"
        )


def _shared_keys(name: str, group: Sequence[Candidate]) -> list[Hashable]:
    return [key for key in group[-1].totals[name] if all(key in one.totals[name] for one in group)]


def _pairing(done: Evaluation, name: str, group: Sequence[Candidate]) -> Pairing:
    keys, places, rows = _shared_keys(name, group), done.places, done.forms[0].rows
    totals = {one.name: {key: one.totals[name][key] for key in keys} for one in group}
    sessions = next((form.rows.sessions for form in done.forms if form.rows.sessions), None)
    session_of = (lambda key: sessions.get(places[key], key)) if sessions else None

    def pair(model: str, other: str | None) -> Metric:
        theirs = totals[other] if other else None
        metric = compare(totals[model], theirs, name != "answer_tokens", session_of)
        assert metric
        if rows.turns and sessions and name not in _OF_WHOLE_ROWS:
            return replace(metric, rows=len({places[key] for key in keys}), turns=metric.rows)
        return metric

    return pair


def _classes(done: Evaluation) -> Classes | None:
    first, unique = done.forms[0], dict(zip(done.question_keys, done.records, strict=True)).values()
    classes = Classes([one for one in unique if one.reference and all(one.answers.values())])
    has_other_scores = first.options.reward_function or first.rows.turns
    return classes if classes.are_classes and not has_other_scores else None


def _call_report(done: Evaluation, report: Report) -> CallReport:
    checks = {name: report.metrics.pop(name) for name in CHECKS if name in report.metrics}
    turns = [one for one in done.records if one.turn]
    outcomes = {}
    for side in report.models:
        counts = Counter(one.call_outcome for turn in turns for one in turn.answers[side])
        outcomes[side] = {outcome: counts[outcome] for outcome in Outcome}
    return CallReport(done.forms[0].rows.turns, len(turns), outcomes, checks)


def _add_answer_notes(done: Evaluation, report: Report) -> None:
    report.max_new_tokens = done.limit
    limit = f"{done.limit:,} tokens" if len(set(done.limits)) == 1 else "their token limit"
    for side in report.models:
        answers = [one for record in done.records for one in record.answers[side]]
        at_limit = [
            (one.tokens or most) >= most
            for record, most in zip(done.records, done.limits, strict=True)
            for one in record.answers[side]
            if one.cut
        ]
        report.cut_answers[side] = len(at_limit)
        whose = report.whose(side)
        causes = {
            f"at {limit} (--max-new-tokens)": at_limit.count(True),
            "at the end of the model's context": at_limit.count(False),
        }
        report.notes += [
            f"{count:,} of {whose} {len(answers):,} answers were cut {cause}"
            for cause, count in causes.items()
            if count
        ]
        if errors := [one.error for one in answers if one.error]:
            share = f"{len(errors):,} of {whose} {len(answers):,} answers"
            report.notes += [f"{share} got no reward: {errors[0]}", f"  {FAILURE_HINT}"]


def _add_server(done: Evaluation, server: Server, report: Report) -> None:
    side = done.server_side
    report.server = ServerReport(side, server.url, server.model)
    expected = {*(one.metric for one in report.rankings), "answer_tokens"}
    expected -= {"macro_f1", *CHECKS}  # A server gives the first, and the table lacks the others.
    if done.forms[0].rows.kind != "prompts":
        expected.add("loss")
    report.server.unknown = [
        name for name in _ORDER if name in expected and name not in done.candidates[side].totals
    ]
    report.server.too_long_prompts = len(done.too_long)
    report.notes += _server_notes(done)
    if done.forms[0].models:
        _compare_with_server(done, report.server, report.notes)
    elif done.forms[0].options.reward_function:
        report.notes.append("reward functions got no token ids, because there is no tokenizer")


def _server_notes(done: Evaluation) -> Iterator[str]:
    if done.too_long:
        first = min(done.too_long)
        yield (
            f"prompts that are too long for the server even when shortened, and have no score: "
            f"{len(done.too_long):,}, such as {done.records[first].name}"
        )
        yield f"  {done.too_long[first].hint}"
    if done.calls_as_text:
        yield (
            f"answers in which the server returned a call as text: {done.calls_as_text:,}; no "
            "client executes these, so check the server's tool call parser and chat template"
        )
    if count := sum(bool(one.row and one.row.called_tools) for one in done.forms[0].rows.questions):
        yield (
            f"turns of rows without `tools`: {count:,}; the server got declarations that were "
            "inferred from the calls, so its prompts differ from those of training"
        )


def _compare_with_server(done: Evaluation, server: ServerReport, notes: list[str]) -> None:
    """With the first result."""
    unit = "turns" if done.forms[0].rows.turns else "rows"
    if not done.request.temperature:
        answered = [one for one in done.records if one.answers["base"]]
        rows = [one.name for one in answered if not _sides_agree(one, done.forms[0].name)]
        server.different_answers = len(rows)
        note = f"the server's answer differs in {len(rows):,} of {len(answered):,} {unit}"
        notes.append(f"{note}, such as {rows[0]}" if rows else note)
    if counts := done.server_prompt_tokens:
        questions = done.forms[0].rows.questions
        differing = [row for row in counts if counts[row] != len(questions[row].prompt.ids)]
        server.different_prompt_lengths = len(differing)
        if differing:
            first = min(differing)
            notes.append(
                f"the server's prompt has another length in {len(differing):,} {unit}, such as "
                f"{questions[first].name} with {counts[first]:,} tokens instead of "
                f"{len(questions[first].prompt.ids):,}; check its chat template and tokenizer"
            )


def _sides_agree(record: Record, result: str) -> bool:
    server, local = record.answers["base"][0], record.answers[result][0]
    if server.calls or local.calls:
        calls = ([Call(**call) for call in one.calls or ()] for one in (server, local))
        return are_same_calls(*calls)
    both_right = bool(server.exact_match and local.exact_match)
    return both_right or server.text == local.text or is_match(server.text, local.text)
