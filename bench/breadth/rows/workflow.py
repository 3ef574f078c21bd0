"""Workflows, through the Python API."""

from typing import Any

from bench.breadth.trial import Trial, row


def run(trial: Trial, name: str) -> Any:
    with trial.timed():
        return trial.function(name).start(trial.words).result()


@row(50, "steps")
def chain(trial: Trial) -> None:
    assert run(trial, "chain") == trial.words


@row(500, "items")
def fan_out(trial: Trial) -> None:
    assert run(trial, "fan_out") == trial.words


@row(200, "steps")
def submit_each(trial: Trial) -> None:
    assert run(trial, "submit_each") == trial.words


@row(200, "steps")
def gather_async(trial: Trial) -> None:
    assert run(trial, "gather_async") == trial.words


@row(400, "steps")
def wait_loop(trial: Trial) -> None:
    assert run(trial, "wait_loop") == sorted(trial.words)


@row(200, "steps")
def as_completed(trial: Trial) -> None:
    assert run(trial, "in_order_of_ends") == sorted(trial.words)


@row(20, "children")
def children(trial: Trial) -> None:
    assert run(trial, "children") == [[word] for word in trial.words]


@row(50, "signals")
def signals(trial: Trial) -> None:
    with trial.timed():
        job = trial.function("collect").start(trial.size)
        for word in trial.words:
            job.signal("word", word)
        found = job.result()
    assert found == trial.words


@row(20, "requests")
def requests(trial: Trial) -> None:
    with trial.timed():
        job = trial.function("answer").start(trial.size)
        found = [job.ask("word", word) for word in trial.words]
    assert found == trial.words
