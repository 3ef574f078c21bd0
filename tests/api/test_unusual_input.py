"""Unusual text works everywhere, and input that is too deep or too large is refused before it is built."""

import json
import shlex
from functools import reduce
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

import tiflow
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tiflow.errors import InvalidArgument


@tiflow.task
def invoice(customer=None):
    pass


def test_every_label_that_is_stored_can_be_searched(client: tiflow.Client, cluster: Cluster):
    name = "Soci\xe9t\xe9\xa0SA, \u5c71\u7530\u3000a=\u200cb\t\n "
    invoice.options(labels={"customer": name.strip()}).start()
    waiting = invoice.options(labels={"customer": name}, delay="1h").start()
    ended = invoice.options(labels={"customer": name}).start()
    ended.wait()
    wanted, pair = [ended.id, waiting.id], f"customer={name}"

    assert [one.id for one in client.jobs(labels={"customer": name})] == wanted
    assert [one["id"] for one in Http.of(cluster)("GET", f"jobs?{urlencode({'label': pair})}")["jobs"]] == wanted
    assert cluster.cli("job", "list", "--label", pair, "-q", check=True).stdout.split() == wanted


def nested(depth: int) -> Any:
    return reduce(lambda inner, _: [inner], range(depth), "a")


def test_python_refuses_what_is_too_deep_or_too_long(client: tiflow.Client):
    circle: list[Any] = []
    circle.append(circle)
    chain = reduce(lambda inner, _: invoice.options(on_failure=inner), range(2_000), invoice)
    limited = invoice.options(limit=tiflow.Limit("nested", concurrency=1, key="customer"))

    limited.start(nested(16)).wait()
    with pytest.raises(InvalidArgument, match="more than 16 levels; pass a flat tuple"):
        limited.start(nested(17))
    with pytest.raises(InvalidArgument, match="item: contains itself"):
        tiflow.command(["echo", "{item}"]).start(circle)
    with pytest.raises(InvalidArgument, match="an argument is nested more than 100 levels deep"):
        client.schedules.create("deep", "shop/report", "@daily", kwargs={"a": circle})
    with pytest.raises(InvalidArgument, match="at most 3 jobs can follow each other"):
        chain.start()
    with pytest.raises(InvalidArgument, match="items: must be at most 10000000"):
        invoice.map(range(10_000_001))


def test_a_suggested_command_quotes_what_the_user_has_named(client: tiflow.Client, cluster: Cluster, tmp_path: Path):
    name = "Ada's $(shop); eu"

    @tiflow.task(limit=tiflow.Limit(name, concurrency=1))
    def busy():
        raise tiflow.Snooze("1h", pause=name)

    job = busy.start()
    eventually(lambda: "paused too" in cluster.cli("job", "get", job.id).stdout)
    suggested = cluster.cli("job", "get", job.id).stdout.split("(see `")[1].split("`")[0]
    assert json.loads(cluster.cli(*shlex.split(suggested)[1:], "--json", check=True).stdout)

    assert shlex.split(cluster.cli("job", "run", f"{name}.py").stderr.split("`")[3])[2:] == [f"{name}.py"]
    (file := tmp_path / f"{name}.toml").write_text('argv = ["true"]\ncron = "@daily"')
    assert shlex.split(cluster.cli("job", "run", str(file), "--dry-run").stderr.split("`")[1])[2:] == [str(file)]
