"""The REST API, as a program in another language uses it."""

from bench.breadth.trial import Trial, json_lines, row

START = "apps/breadth/functions/{}/start?wait=30s"


@row(30, "jobs")
def start(trial: Trial) -> None:
    with trial.timed():
        found = [trial.http("POST", START.format("echo"), {"args": [word]})["result"] for word in trial.words]
    assert found == trial.words


@row(1_000, "objects")
def typed_argument(trial: Trial) -> None:
    orders = [{"cents": trial.random.randrange(10_000)} for _ in trial.words]
    with trial.timed():
        found = trial.http("POST", START.format("total"), {"args": [orders]})
    assert found["result"] == sum(order["cents"] for order in orders)


@row(2_000, "items")
def submit_items(trial: Trial) -> None:
    body = {"argv": ["echo", "{item}"], "items": trial.words, "delay": "1d", "labels": trial.labels}
    with trial.timed():
        found = trial.http("POST", "jobs", body)
    assert trial.client.job(found["id"]).info().total == trial.size


@row(3_000, "items")
def results(trial: Trial) -> None:
    job = trial.ended_map()
    with trial.timed():
        found = trial.http("GET", f"jobs/{job.id}/results")
    assert sorted(line["value"] for line in json_lines(found)) == sorted(trial.words)


@row(1_000, "items")
def tasks(trial: Trial) -> None:
    job = trial.ended_map()
    with trial.timed():
        found = trial.http.all(f"jobs/{job.id}/tasks?page_size=100", "tasks", "index")
    assert found == list(map(str, range(trial.size)))


@row(200, "steps")
def steps(trial: Trial) -> None:
    job = trial.ended("submit_each", trial.words)
    with trial.timed():
        found = trial.http.all(f"jobs/{job.id}/steps?page_size=100", "steps", "number")
    assert len(found) == trial.size


@row(200, "jobs")
def list_jobs(trial: Trial) -> None:
    jobs = trial.waiting_jobs()
    with trial.timed():
        found = trial.http.all(f"jobs?page_size=100&label={trial.label}", "jobs", "id")
    assert set(found) == {job.id for job in jobs}


@row(200, "jobs")
def cancel_matching(trial: Trial) -> None:
    jobs = trial.waiting_jobs()
    with trial.timed():
        found = trial.http.change_matching({"action": "cancel", "filter": {"label": [trial.label]}})
    assert set(found) == {job.id for job in jobs}


@row(50, "signals")
def signals(trial: Trial) -> None:
    with trial.timed():
        job = trial.function("collect").start(trial.size)
        for word in trial.words:
            trial.http("POST", f"jobs/{job.id}/signal", {"name": "word", "value": word})
        found = job.result()
    assert found == trial.words


@row(500, "values")
def values(trial: Trial) -> None:
    job = trial.ended("publish_all", trial.words)
    with trial.timed():
        found = trial.http("GET", f"jobs/{job.id}/values?name=words")
    assert [line["value"] for line in json_lines(found)] == trial.words


@row(5_000, "lines")
def logs(trial: Trial) -> None:
    job = trial.ended("print_all", trial.words)
    with trial.timed():
        found = trial.http("GET", f"jobs/{job.id}/logs")
    assert found.decode().split() == trial.words
