"""The command line."""

import json

from bench.breadth.trial import Trial, json_lines, row


@row(20, "commands")
def run_commands(trial: Trial) -> None:
    (trial.directory / "items.txt").write_text("\n".join(trial.words))
    (trial.directory / "job.toml").write_text('argv = ["echo", "{item}"]\nitems-file = "items.txt"\n')
    with trial.timed():
        output = trial.cli("job", "run", trial.directory / "job.toml", "--output", "-")
    assert [line["item"] for line in json_lines(output)] == trial.words


@row(2_000, "rows")
def run_table(trial: Trial) -> None:
    (trial.directory / "items.csv").write_text("name,city\n" + "".join(f"{word},Oslo\n" for word in trial.words))
    (trial.directory / "job.toml").write_text('function = "builtins:len"\nitems-table = "items.csv"\n')
    with trial.timed():
        output = trial.cli("job", "run", trial.directory / "job.toml", "--output", "-")
    assert [line["value"] for line in json_lines(output)] == [2] * trial.size


@row(500, "files")
def run_glob(trial: Trial) -> None:
    for word in trial.words:
        (trial.directory / "in" / word[0]).mkdir(parents=True, exist_ok=True)
        (trial.directory / "in" / word[0] / f"{word}.log").touch()
    (trial.directory / "job.toml").write_text('argv = ["gzip", "{item}"]\nitems-glob = "in/**/*.log"\ndelay = "1d"\n')
    with trial.timed():
        trial.cli("job", "run", trial.directory / "job.toml", "--id", trial.name, "--detach")
    assert trial.client.job(trial.name).cancel().total == trial.size


@row(3_000, "items")
def results(trial: Trial) -> None:
    job = trial.ended_map()
    with trial.timed():
        output = trial.cli("job", "results", job.id)
    assert [line["value"] for line in json_lines(output)] == trial.words


@row(1_000, "items")
def tasks(trial: Trial) -> None:
    job = trial.ended_map()
    with trial.timed():
        output = trial.cli("job", "tasks", job.id, "--limit", trial.size, "-o", "jsonl")
    assert [line["index"] for line in json_lines(output)] == list(range(trial.size))


@row(100, "items")
def get_failed_map(trial: Trial) -> None:
    job = trial.ended_map("fail")
    with trial.timed():
        output = trial.cli("job", "get", job.id)
    assert "cannot read" in output.read_text()


@row(200, "steps")
def get_steps(trial: Trial) -> None:
    job = trial.ended("submit_each", trial.words)
    with trial.timed():
        output = trial.cli("job", "get", job.id, "--steps-from", 1)
    assert "echo" in output.read_text()


@row(50, "items")
def logs_of_silent_map(trial: Trial) -> None:
    wanted = trial.random.choice(trial.words)
    job = trial.ended_map("print_if", wanted=wanted)
    with trial.timed():
        output = trial.cli("job", "logs", job.id, "--all")
    assert wanted in output.read_text()


@row(5_000, "lines")
def logs(trial: Trial) -> None:
    job = trial.ended("print_all", trial.words)
    with trial.timed():
        output = trial.cli("job", "logs", job.id)
    assert output.read_text().split() == trial.words


@row(500, "values")
def values(trial: Trial) -> None:
    job = trial.ended("publish_all", trial.words)
    with trial.timed():
        output = trial.cli("job", "values", job.id, "words", "-o", "jsonl")
    assert [line["value"] for line in json_lines(output)] == trial.words


@row(100, "files")
def download_files(trial: Trial) -> None:
    job = trial.ended("write_files", trial.words)
    with trial.timed():
        trial.cli("job", "files", job.id, "--to", trial.directory / "out")
    assert sorted(path.read_text() for path in (trial.directory / "out").rglob("*.txt")) == sorted(trial.words)


@row(200, "jobs")
def list_jobs(trial: Trial) -> None:
    jobs = trial.waiting_jobs()
    with trial.timed():
        output = trial.cli("job", "list", "--label", trial.label, "--limit", trial.size)
    assert {line.split()[0] for line in output.read_text().splitlines()[1:]} == {job.id for job in jobs}


def with_ids(trial: Trial, ids: list[str], *args: str) -> None:
    with trial.timed():
        trial.cli("job", *args, "-", input="\n".join(ids))


def count(trial: Trial, state: str) -> int:
    return len(trial.client.jobs(labels=trial.labels, state=state, limit=trial.size))


@row(100, "jobs")
def wait_for_ids(trial: Trial) -> None:
    with_ids(trial, [job.id for job in trial.ended_jobs()], "wait")
    assert count(trial, "succeeded") == trial.size


@row(100, "jobs")
def cancel_ids(trial: Trial) -> None:
    with_ids(trial, [job.id for job in trial.waiting_jobs()], "cancel")
    assert count(trial, "canceled") == trial.size


@row(200, "jobs")
def pause_all(trial: Trial) -> None:
    trial.waiting_jobs()
    with trial.timed():
        trial.cli("job", "pause", "--all", "--label", trial.label, "--yes")
    assert count(trial, "paused") == trial.size


@row(100, "jobs")
def retry_all(trial: Trial) -> None:
    trial.function("echo", selectors=["nowhere"]).start_many(trial.words)
    trial.client.cancel_jobs(labels=trial.labels)
    with trial.timed():
        trial.cli("job", "retry", "--all", "--label", trial.label, "--state", "canceled", "--yes")
    assert count(trial, "waiting") == trial.size


@row(30, "functions")
def deploy(trial: Trial) -> None:
    functions = "".join(f"@tiflow.task\ndef {word}(order: int, note: str = ''): ...\n" for word in trial.words)
    (trial.directory / "app").mkdir()
    (trial.directory / "app/many.py").write_text(f"import tiflow\n{functions}")
    (trial.directory / "app/pyproject.toml").write_text(f'[tool.tiflow]\napp = "{trial.name}"\nmodules = ["many"]\n')
    with trial.timed():
        trial.cli("deploy", trial.directory / "app")
    assert len(trial.client.apps.get(trial.name).functions) == trial.size
    trial.client.apps.delete(trial.name)


@row(5, "MB", alone=True)
def verify_backup(trial: Trial) -> None:
    # Arguments of this size are part of the state, whereas larger ones would be streamed as blobs.
    trial.function("length", delay="1d").start_many(trial.random.randbytes(10_000) for _ in range(100 * trial.size))
    trial.cli("cluster", "backup", trial.directory / "backup")
    with trial.timed():
        output = trial.cli("cluster", "backup", "--verify", trial.directory / "backup", "--json")
    assert json.loads(output.read_text())
