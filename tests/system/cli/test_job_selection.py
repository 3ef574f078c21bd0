"""Filters for jobs, and commands that change several jobs."""

import json
import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import pytest

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import SLOWDOWN, Cluster, eventually, leader_overview
from tiflow.cli.main import main

#: each search takes several requests, and the label `archive=down` finds the archive unavailable
PATCH = """
from tiflow.errors import Unavailable
from tiflow.master.api import job_list
from tiflow.master.api.bulk import search
job_list.WALKED_MAX = job_list.SEARCHED_MAX = job_list.LIST_MAX = 2
search.JOBS_MAX = 2
add_archived = search.Search._add_archived
async def unless_down(search, *args):
    if search._selection.filter.label == ("archive=down",):
        raise Unavailable("the database is down")
    return await add_archived(search, *args)
search.Search._add_archived = unless_down
"""
RUN = "night-20261125T013000Z"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Has no executor. The jobs `old-*` are archived."""
    config = {"metadata": {"retention": "1s"}}
    with Cluster(masters=1, executors=0, patches={"m1": PATCH}, master_config=config) as cluster:
        client = cluster.client()
        client.projects.set("red")
        submit(client, "old-red", project="red", labels={"team": "a"}).cancel()
        submit(client, "new-red", project="red", labels={"team": "b"}).pause()
        submit(client, "old-label", labels={"project": "red", "team": "a"}).cancel()
        client.start({"function": "builtins:abs"}, id=RUN).cancel()
        submit(client, "new-label", labels={"team": "a"})
        eventually(lambda: leader_overview(client).archived == 3, 30)
        yield cluster


def submit(client: tiflow.Client, id: str, **options: Any) -> tiflow.Job[Any]:
    return start_command(client, ["true"], id=id, **options)


def test_filters_find_active_and_archived_jobs(cluster: Cluster):
    client = cluster.client()
    at_ms, before_uid = client.job("old-label").info().submitted_at_ms, client.job("new-label").info().uid + 1
    everything = client.jobs(before_uid=before_uid)
    cases: list[tuple[dict[str, Any], list[str]]] = [
        ({"project": "red"}, ["red:new-red", "red:old-red"]),
        ({"labels": {"team": "a"}}, ["new-label", "old-label", "red:old-red"]),
        ({"labels": {"team": "a"}, "project": ["red", "blue"]}, ["red:old-red"]),
        ({"state": ["paused", "CANCELED", "failed"], "search": "-red"}, ["red:new-red", "red:old-red"]),
        ({"search": "red:new"}, ["red:new-red"]),
        ({"search": "red", "labels": {"team": "a"}}, ["red:old-red"]),
        ({"type": "python"}, [RUN]),
        ({"schedule": "night"}, [RUN]),
        ({"schedule": "nigh"}, []),
        ({"search": "ü"}, []),
        ({"submitted_after_ms": at_ms}, [job.id for job in everything if job.submitted_at_ms > at_ms]),
        ({"submitted_before_ms": at_ms}, [job.id for job in everything if job.submitted_at_ms < at_ms]),
    ]
    for filters, ids in cases:
        assert [job.id for job in client.jobs(before_uid=before_uid, **filters)] == ids, filters
        paged = list(page := client.jobs(limit=1, before_uid=before_uid, **filters))
        while page.next:
            paged += (page := client.jobs(limit=1, before_uid=page.next, **filters))
        assert [job.id for job in paged] == ids, filters


def test_a_uid_protects_a_newer_job_with_the_same_id(cluster: Cluster):
    client, id = cluster.client(), "reused"
    old = submit(client, id).cancel()
    client.job(id).delete()
    new = submit(client, id).cancel()

    job = client.job(id, uid=old.uid)
    for change in (job.cancel, job.pause, job.resume, job.retry, job.delete):
        with pytest.raises(tiflow.NotFound, match="a newer job has the same id"):
            change()
    client.job(id, uid=new.uid).delete()


def test_the_list_is_sorted_before_it_is_cut(cluster: Cluster):
    shown = cluster.cli("job", "list", "--label", "team=a", "--sort", "id", "--reverse", "--limit", "1", "-q")
    assert shown.stdout == "red:old-red\n"
    row = cluster.cli("job", "list", "--search", "new-l", "--since", "1h", "--no-headers").stdout
    assert row.split()[:4] == ["new-label", "waiting", "0%", "0/1"]
    assert row.endswith("  an executor  true\n")


@pytest.mark.parametrize(
    ("args", "code", "message"),
    [
        (["cancel", "--all", "--yes"], 2, "needs a filter"),
        (["cancel", "--all", "--yes", "--project", ""], 2, "has an empty value"),
        (["cancel", "--all", "--yes", "--search", ""], 2, "is empty"),
        (["cancel", "--all", "--yes", "--arguments", "a=1", "--arguments", "b=2"], 2, "must be given only once"),
        (["cancel", "--all", "--search", "new"], 2, "cannot ask for confirmation without a terminal"),
        (["cancel", "red:new-red", "--project", "blue"], 2, "needs --all"),
        (["cancel", "red:new-red", ""], 2, "is not a job id"),
        (["cancel", "red:new-red", "--dry-run"], 0, "would cancel job red:new-red"),
        (["delete", "red:new-red", "--dry-run", "-q"], 5, "would not delete job red:new-red"),
        (["cancel", "--all", "--project", "rde", "--yes"], 3, "--project rde: not found"),
        (["wait", "red:new-red", "--timeout", "nan"], 2, "is not a duration"),
        (["tasks", "red:new-red", "--start", "9" * 30], 2, "a number is too large"),
        (["cancel", "--all", "--project", "red", "--yes", "--dry-run"], 0, "would cancel 1 job with 1 task"),
        (["delete", "--all", "--yes", "--label", "archive=down"], 7, "archived jobs are missing"),
        (["wait", "red:new-red", "red:old-red", "--timeout", "0"], 8, "job red:old-red was canceled"),
    ],
)
def test_commands_that_change_nothing(cluster: Cluster, args: list[str], code: int, message: str):
    done = cluster.cli("job", *args)

    assert (done.returncode, message in done.stdout + done.stderr) == (code, True), done
    assert cluster.client().job("red:new-red").info().state == "paused"


def test_ids_come_from_stdin_and_an_error_does_not_stop_the_others(cluster: Cluster):
    client = cluster.client()
    submit(client, "piped")

    done = cluster.cli("job", "cancel", "-", "--reason", "outdated", "--json", input="missing\n\npiped\n")

    assert (done.returncode, [job["state"] for job in json.loads(done.stdout)]) == (3, ["canceled"])
    assert any("outdated" in event.message for event in client.job("piped").history().events)


def test_a_confirmation_applies_only_to_the_jobs_that_were_listed(cluster: Cluster):
    client, (keyboard, terminal) = cluster.client(), pty.openpty()
    for number in range(3):
        submit(client, f"ask-{number}")
    args = [sys.executable, "-m", "tiflow", "--master-addrs", cluster.master_addrs, "job", "pause", "--all"]
    with (
        subprocess.Popen(
            [*args, "--search=ask-", "-q"], stdin=terminal, stderr=terminal, stdout=subprocess.PIPE
        ) as cli,
        open(keyboard, "r+b", buffering=0) as person,
    ):
        os.close(terminal)
        shown = b""
        while b"[y/N]" not in shown:
            shown += person.read(4_096)
        client.job("ask-1").cancel()
        client.job("ask-1").delete()
        client.job("ask-0").cancel()  # it keeps its uid, but no longer matches
        for id in ("ask-1", "ask-3"):
            submit(client, id)
        person.write(b"y\n")
        changed, _ = cli.communicate(timeout=30 * SLOWDOWN)

    assert b"Pause 3 jobs with 3 tasks, 0 running?" in shown
    assert (cli.returncode, changed.split()) == (0, [b"ask-2"])
    assert [job.id for job in client.jobs(search="ask-", state="waiting")] == ["ask-3", "ask-1"]


def test_the_project_of_the_context_limits_the_jobs(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    monkeypatch.setenv("TIFLOW_PROJECT", "red")
    client = cluster.client()
    monkeypatch.setattr("tiflow.cli.common.connection._new_client", lambda *_: nullcontext(client))

    for projects, ids in ([], ["new-red"]), (["--project", "*"], ["default:new-label", "new-red"]):
        for command in ["list"], ["cancel", "--all", "--dry-run"]:
            assert main(["job", *command, "--search", "new-", "-q", *projects]) == 0
            assert capsys.readouterr().out.split() == ids
