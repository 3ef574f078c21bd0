"""Results, tasks and output files name their whole items, and a program gets all entries of a list."""

import json
from base64 import b64decode
from pathlib import Path
from typing import Any

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster
from tests.support.rest import Http
from tiflow.errors import MASK


def lines(cluster: Cluster, *args: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in cluster.cli(*args, "-o", "jsonl").stdout.splitlines()]


def rest_items(http: Http, job_id: str) -> list[Any]:
    found = map(json.loads, http("GET", f"jobs/{job_id}/results").splitlines())
    return [line["item"] for line in sorted(found, key=lambda line: line["index"])]


def test_every_reader_gets_the_whole_item_with_secrets_masked(cluster: Cluster, admin: None):
    path = "/Quarterly reports" * 30 + "/a.csv"
    items = [path, {"order_id": "007", "city": "Köln", "password": "hunter2"}, "https://ada:hunter2@example.com/"]
    shown = [path, {"order_id": "007", "city": "Köln", "password": MASK}, f"https://{MASK}@example.com/"]
    client, argv = cluster.client(), ["sh", "-c", "echo x | tee out", "{item}"]
    job = start_command(client, argv, items=items, outputs=["out"], result="stdout")
    hidden = start_command(client, ["true", "{item}"], items=items, show_values=False)

    assert [one.item for one in job.results(details=True)] == shown
    assert [one["item"] for one in lines(cluster, "job", "results", job.id)] == shown
    assert [one["item"] for one in lines(cluster, "job", "files", job.id)] == shown
    tasks = lines(cluster, "job", "tasks", job.id)
    assert [one["whole_item"] for one in tasks] == shown
    assert tasks[0]["item"] == path[:199] + "…"
    assert rest_items(Http.of(cluster, min(set(cluster.masters) - {cluster.wait_leader()})), job.id) == shown
    for command in ("results", "tasks", "files"):
        table = cluster.cli("job", command, job.id, "-o", "table", check=True).stdout
        assert "/a.csv" in table
        assert f"order_id=007, city=Köln, password={MASK}" in table
    viewer = cluster.client(token=client.tokens.create("reader-of-items", "viewer"))
    for unseen in (viewer.job(job.id), hidden):
        assert [(one.index, one.item) for one in unseen.results(details=True)] == [(0, None), (1, None), (2, None)]


def test_the_item_of_a_function_is_masked_by_the_name_of_its_parameter(client: tiflow.Client):
    @tiflow.task
    def ship(order: Any, count: int = 1) -> None: ...

    @tiflow.task
    def log_in(password: str) -> None: ...

    jobs = ship.start_map([{"id": "7"}, Path("a")]), ship.start_map(["book"], [2]), log_in.start_map(["hunter2"])
    items = [one.item for job in (*jobs, ship.start("lamp")) for one in job.results(details=True)]

    assert items == [{"id": "7"}, "order=a", "order='book', count=2", MASK, None]


def test_items_are_read_from_a_list_in_several_blobs(cluster: Cluster):
    items = [f"{index}-{'x' * 500}" for index in range(2_500)]
    job = start_command(cluster.client(), ["true", "{item}"], items=items, selectors=["nowhere"])
    job.cancel()

    assert [one.item for one in job.results(details=True)] == items
    assert [one["whole_item"] for one in lines(cluster, "job", "tasks", job.id, "--state", "canceled")] == items


def test_output_that_is_not_utf_8_is_marked(cluster: Cluster):
    job = start_command(cluster.client(), ["printf", "{item}"], items=["Miller", r"M\374ller"], result="stdout")

    text, other = lines(cluster, "job", "results", job.id)

    assert (text["value"], text["encoding"]) == ("Miller", "")
    assert (b64decode(other["value"]), other["encoding"]) == ("Müller".encode("cp1252"), "base64")


def test_only_a_table_or_the_user_limits_a_list(cluster: Cluster):
    client = cluster.client()
    jobs = [start_command(client, ["true"], count=1 if number else 150, delay="1h") for number in range(101)]

    def count(*args: str) -> int:
        return len(cluster.cli(*args, "--no-headers", check=True).stdout.splitlines())

    for args, total in ((("job", "tasks", jobs[0].id), 150), (("job", "list"), 101)):
        forms = ("-q",), ("-o", "jsonl"), (), ("--limit", "0"), ("-q", "--limit", "7")
        assert [count(*args, *form) for form in forms] == [total, total, 100, total, 7]
    assert count("events", "-o", "jsonl") > 100


def test_failed_items_run_again_with_their_repaired_inputs(cluster: Cluster, tmp_path: Path):
    for name, text in {"a.txt": "good", "b c.txt": "bad"}.items():
        (tmp_path / name).write_text(text)
    file = tmp_path / "check.toml"
    file.write_text('argv = ["grep", "good", "{item}"]\nitems-glob = "*.txt"\ninputs = ["{item}"]\ncron = "@daily"')
    assert cluster.cli("job", "run", str(file), "--id", "first").returncode == 1

    failed = "\n".join(one["whole_item"] for one in lines(cluster, "job", "tasks", "first", "--state", "failed"))
    (tmp_path / "b c.txt").write_text("good")
    cluster.cli("job", "run", str(file), "--id", "again", "--set", "items-file=-", input=failed, check=True)

    assert [(one["item"], one["state"]) for one in lines(cluster, "job", "results", "again")] == [
        ("b c.txt", "succeeded")
    ]
