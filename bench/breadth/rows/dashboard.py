"""The requests with which the dashboard fills a page. A page repeats them while it is open."""

from typing import Any

from bench.breadth.trial import Trial, row

REFRESHES = 5


def show(trial: Trial, *paths: str) -> list[Any]:
    with trial.timed():
        return [[trial.http("GET", path) for path in paths] for _ in range(REFRESHES)][-1]


def show_job(trial: Trial, id: str, *parts: str) -> list[Any]:
    return show(trial, *(f"jobs/{id}/{part}" for part in parts), f"jobs/{id}", f"jobs/{id}/events")


@row(3_000, "items")
def map_page(trial: Trial) -> None:
    tasks, *_ = show_job(trial, trial.ended_map().id, "tasks", "grid", "timeline")
    assert tasks["tasks"][0]["state"] == "succeeded"


@row(100, "items")
def errors_page(trial: Trial) -> None:
    errors, *_ = show_job(trial, trial.ended_map("fail").id, "errors", "tasks?state=failed", "grid")
    assert sum(group["count"] for group in errors["errors"]) + errors["omitted"] == trial.size


@row(200, "steps")
def workflow_page(trial: Trial) -> None:
    steps, *_ = show_job(trial, trial.ended("submit_each", trial.words).id, "steps?fold=20", "timeline")
    assert steps["steps"]


@row(200, "jobs")
def overview_and_jobs(trial: Trial) -> None:
    jobs = trial.waiting_jobs()
    page, *_ = show(trial, "jobs?page_size=50&state=waiting", "overview", "limits", "executors")
    assert page["jobs"][0]["id"] in {job.id for job in jobs}


@row(500, "jobs", alone=True)
def search(trial: Trial) -> None:
    wanted = trial.random.choice(trial.waiting_jobs()).id
    hits, page = show(trial, f"search?q={wanted}", f"jobs?page_size=50&q={wanted}")
    assert wanted in str(hits)
    assert [job["id"] for job in page["jobs"]] == [wanted]


@row(50, "failures")
def function_page(trial: Trial) -> None:
    trial.ended_jobs("fail")
    function, *_ = show(trial, "apps/breadth/functions/fail", "apps/breadth", "apps")
    assert "cannot read" in str(function)


@row(50, "jobs")
def cancel_selection(trial: Trial) -> None:
    ids = [job.id for job in trial.waiting_jobs()]
    with trial.timed():
        found = trial.http("POST", "jobs/bulk", {"action": "cancel", "ids": ids})
    assert sorted(found["ids"]) == sorted(ids)
    assert not found["errors"]
