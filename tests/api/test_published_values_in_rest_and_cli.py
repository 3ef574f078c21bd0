"""REST and the command line read published values and checkpoints, and offer the option `heartbeat`."""

import json
import re
from collections.abc import Iterator
from datetime import date
from fractions import Fraction
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import Cluster
from tests.support.rest import Http

pytestmark = pytest.mark.tier(2)
WAIT_S = 60
ODD_NAME = "../a/b ?&+%2F#é"


@pytest.fixture
def http(cluster: Cluster) -> Iterator[Http]:
    """A follower."""
    with tiflow.connect(cluster.master_addrs):
        yield Http.of(cluster, min(set(cluster.masters) - {cluster.wait_leader()}))


def lines(text: str | bytes, *keys: str) -> list[tuple[Any, ...]]:
    return [tuple(json.loads(line)[key] for key in keys) for line in text.splitlines()]


def test_pieces_of_text_are_joined_without_the_text_of_an_interrupted_attempt(http: Http, cluster: Cluster):
    @tiflow.task(retries=1, backoff=0.001)
    def answer(turn):
        for piece in (f"turn {turn}:", " pass", None, "word=", "4711"):
            tiflow.publish("tokens", piece)
            assert turn == 1 or tiflow.current().attempt == 2

    @tiflow.workflow
    def chat(turn):
        answer(turn)
        if turn < 3:  # the steps of rounds 2 and 3 have the same number
            tiflow.continue_as_new(turn + 1)
        for state in ("packed", "shipped"):
            tiflow.publish("state", state)

    job = chat.start(1)
    job.result(WAIT_S)

    passages = http("GET", f"jobs/{job.id}/text?name=tokens")["passages"]
    assert [one["text"] for one in passages if one["is_interrupted"]] == ["turn 2:", "turn 3:"]
    kept = [one["text"] for one in passages if not one["is_interrupted"]]
    assert kept == [f"turn {turn}: password=******" for turn in (1, 2, 3)]
    assert http("GET", f"jobs/{job.id}/text?name=state")["passages"] == []
    printed = cluster.cli("job", "values", job.id, "tokens", "--text").stdout
    assert printed.splitlines() == [f"turn {turn}: password=4711" for turn in (1, 2, 3)]
    followed = cluster.cli("job", "values", job.id, "tokens", "--text", "--follow", "--from", "11")
    assert followed.stdout == "turn 3:\nturn 3: password=4711\n"
    assert "has begun again with attempt 2" in followed.stderr


def test_the_values_of_a_running_workflow_are_read_without_pickles(http: Http, cluster: Cluster):
    @tiflow.task(retries=1, backoff=0.001)
    def count():
        for number in range(600):  # more than one page
            tiflow.publish("numbers", number)
        assert tiflow.current().attempt == 2

    @tiflow.workflow
    def shop():
        count()
        for value in (Fraction, float("nan"), (date(2030, 1, 2), "\x1b[2J")):
            tiflow.publish(ODD_NAME, value)
        tiflow.publish("link", "https://pay.example")
        tiflow.signal("paid").result()

    job = shop.start()
    path = f"jobs/{job.id}"
    link = http("GET", f"{path}/value?name=link&wait=30s")
    assert link.items() >= {"published": True, "value": "https://pay.example", "position": 0}.items()
    assert not http("GET", f"{path}/value?name=other&wait=10ms")["published"]
    assert lines(http("GET", f"{path}/values?name={quote(ODD_NAME)}"), "type", "value") == [
        ("pickle-only", None),
        ("json", "NaN"),
        ("pickle", ["2030-01-02", "\x1b[2J"]),
    ]
    keys = "position", "value", "task", "attempt", "restarts"
    numbers = [(at, at % 600, 1, 1 + at // 600, at == 600) for at in range(1_200)]
    assert lines(http("GET", f"{path}/values?name=numbers"), *keys) == numbers
    assert lines(http("GET", f"{path}/values?name=numbers&from_position=599"), *keys) == numbers[599:]
    assert {http.send("GET", f"{path}/values{query}")[0] for query in ("", "?name=", "?name=%00")} == {400}

    assert (
        lines(cluster.cli("job", "values", job.id, "numbers", "--from", "9", "--json").stdout, *keys) == numbers[9:]
    )
    odd = cluster.cli("job", "values", job.id, ODD_NAME)
    assert (odd.returncode, odd.stdout) == (1, 'null\n"NaN"\n["2030-01-02","\\u001b[2J"]\n')
    assert "position 0: the value has no JSON copy" in odd.stderr
    assert "4 publish steps" in cluster.cli("job", "get", job.id).stdout
    shown = cluster.cli("job", "get", job.id, "-o", "wide").stdout
    assert re.search(r"publish +link +succeeded.*numbers +1200 +\S+ +599", shown, re.DOTALL)

    job.signal("paid")
    assert cluster.cli("job", "values", job.id, "numbers", "--follow", "--from", "1199").stdout == "599\n"
    assert cluster.cli("job", "values", job.id, "numbers", "--newest").stdout == "599\n"
    status, error = http.send("GET", f"{path}/value?name=other&wait=30s")
    assert (status, "ended without publishing 'other'" in error["message"]) == (409, True)


def test_the_checkpoints_of_a_map_are_read_in_full(http: Http, cluster: Cluster):
    @tiflow.task
    def copy(row):
        tiflow.current().save({"row": row, "cursor": "c" * 60_000})  # a page has room for eight of them
        assert row == 1

    job = copy.start_map(range(12))
    job.wait(WAIT_S)

    expected = [(row, {"row": row, "cursor": "c" * 60_000}) for row in range(12) if row != 1]
    assert lines(http("GET", f"jobs/{job.id}/checkpoints"), "task", "value") == expected
    assert lines(http("GET", f"jobs/{job.id}/checkpoints?from_task=1"), "task", "value") == expected[1:]
    assert lines(cluster.cli("job", "values", job.id, "--checkpoints", "--json").stdout, "task", "value") == expected
    assert re.search(r'11 +1 .* ago +{"row":11,', cluster.cli("job", "values", job.id, "--checkpoints").stdout)
    shown = cluster.cli("job", "get", job.id).stdout
    assert re.search(r"SAVED +CHECKPOINT\n +0 +1 .* ago +{'row': 0.*for all checkpoints", shown, re.DOTALL)


def test_heartbeat_applies_to_functions_and_not_to_commands(http: Http, cluster: Cluster, tmp_path: Path):
    code = """
import time
@tiflow.task
def hang(): time.sleep(600)
@tiflow.workflow
def flow():
    tiflow.command(["sleep", "0.5"])()  # the default of the app does not apply to it
    hang()
"""
    app = write_app(tmp_path, code, app="silent", settings='defaults = {heartbeat = "100ms"}')
    client = cluster.client()
    client.apps.deploy(app)
    jobs = [
        http("POST", "jobs", {"function": "time:sleep", "items": [600], "heartbeat": "200ms"})["id"],
        http("POST", "apps/silent/functions/hang/start", {"options": {"heartbeat": 0.2}})["id"],
        cluster.cli("job", "run", "silent/hang", "--set", "heartbeat=200ms", "-d", "-q", check=True).stdout.strip(),
    ]
    assert "0.1 s without a heartbeat" in client.function("silent/flow").start().wait(WAIT_S).error

    error = "timed out after 0.2 s without a heartbeat"
    for id in jobs:
        assert error in client.job(id).wait(WAIT_S).error
    assert error in cluster.cli("job", "history", jobs[-1]).stdout
    assert "the task has sent no heartbeat for 0.2 s" in cluster.cli("job", "logs", jobs[-1]).stderr
    status, answer = http.send("POST", "jobs", {"argv": ["true"], "heartbeat": 1})
    assert (status, "heartbeat: does not apply to a command" in answer["message"]) == (400, True)
