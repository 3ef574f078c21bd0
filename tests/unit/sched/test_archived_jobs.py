"""Jobs that leave the state and return: their rows, their tokens, and their schedules."""

import os
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.unit.sched.support import Cluster
from tests.unit.sched.test_every_command import recorded
from tests.unit.sched.test_prune import finished, prune_all
from tiflow.base.ids import submission_token
from tiflow.errors import FailedPrecondition, NotFound
from tiflow.master.archive.rows import pack_archive
from tiflow.master.views.schedules import schedule_info
from tiflow.meta.queries import unpack_archive
from tiflow.sched.apply.archiving import unarchive
from tiflow.sched.apply.archiving.prune import prunable
from tiflow.sched.apply.submissions import parse_token
from tiflow.sched.state import commands
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import ArchivedJob, ResultRow
from tiflow.sched.state.snapshot import decode_state, encode_state
from tiflow.spec.model import Command, GroupSpec, JobSpec

GROUPS = (GroupSpec("g", Command(("true",))),)


def current_cluster() -> Cluster:
    cluster = Cluster()
    cluster.apply(commands.SetFormat(commands.FORMAT))
    return cluster


def restart(cluster: Cluster) -> None:
    cluster.machine.restore(b"".join(cluster.machine.snapshot()))


STEP = st.tuples(
    st.sampled_from(("succeeded", "failed", "delete", "drop", "retry")), st.sampled_from("abcde"), st.integers(1, 90)
)


@given(st.lists(STEP, max_size=12))
def test_the_result_table_behaves_like_a_dict(steps: list[tuple[str, str, int]]):
    state, expected, stop = State(), {}, 0
    for kind, group, count in steps:
        if kind == "retry":
            state.results.drop_failed(1, "abcde")
            expected = {key: row for key, row in expected.items() if row.outcome != "failed"}
            continue
        if kind in ("delete", "drop"):
            keys = [key for key, row in expected.items() if row.group == group]
            changes = dict.fromkeys(keys if kind == "drop" else keys[:: count % 3 + 1])
        else:
            changes = {(1, at): ResultRow(group, at, at + 1, 1, "e", 1, kind) for at in range(stop, stop + count)}
            stop += count
        state.results.drop(1, group) if kind == "drop" else state.results.write(changes)
        expected = {key: row for key, row in (expected | changes).items() if row}
    restored, rows = decode_state(b"".join(encode_state(state))), [(key[1], row) for key, row in expected.items()]
    assert list(encode_state(restored)) == list(encode_state(state))
    for table in (state.results, restored.results, state.results.copy_of(1, "abcde")):
        assert (dict(table), len(table), table.blocks_of) == (expected, len(expected), restored.results.blocks_of)
        assert list(table.between(1, 7, 130)) == [row for row in rows if 7 <= row[0] < 130]
        failed = [(at, row) for at, row in rows if (row.group, row.outcome) == ("a", "failed")]
        assert list(table.of_group(1, "a", failed_only=True)) == failed


@pytest.mark.tier(2)
def test_every_kind_of_job_returns_from_the_archive_unchanged(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(unarchive, "PART_RECORDS", 20)
    cluster, changes = Cluster(), []
    cluster.machine.restore(b"".join(recorded().machine.snapshot()))
    cluster.replies(*(commands.CancelJob(id, force=True) for id in cluster.state.jobs))
    cluster.replies(*(commands.ExpireExecutor(one.uid, one.incarnation) for one in cluster.state.executors.values()))
    cluster.machine.on_archived = lambda _, change: changes.append(change)
    before = decode_state(b"".join(cluster.machine.snapshot()))
    assert prune_all(cluster) > 5

    for change in changes:
        for command in unarchive.unarchive_commands(unpack_archive(pack_archive(change.job))):
            restart(cluster)
            cluster.apply(command)

    for table in (
        "ended",
        "results",
        "attempt_logs",
        "archived_jobs",
        "summary",
        "steps",
    ):
        assert getattr(cluster.state, table) == getattr(before, table), table
    for id, job in before.jobs.items():
        assert replace(cluster.state.jobs[id], mod_revision=job.mod_revision) == replace(job, unarchived=True)


def test_a_job_does_not_return_in_part_or_after_its_deletion():
    cluster, changes = current_cluster(), []
    job = finished(cluster, "j")
    parts = unarchive.unarchive_commands(cluster.state.copy_of(job))
    prune_all(cluster)
    cluster.machine.on_archived = lambda _, change: changes.append((change.uid, change.deleted))

    assert isinstance(cluster.replies(parts[0], *parts[2:])[-1].error, FailedPrecondition)
    assert isinstance(cluster.replies(*parts[:-1], commands.PruneJobs(1), parts[-1])[-1].error, FailedPrecondition)
    assert not any(reply.error for reply in cluster.replies(*parts, *parts, commands.DeleteJob("j")))
    assert isinstance(cluster.replies(*parts)[-1].error, NotFound)
    assert (cluster.state.job_counts(), changes) == ({}, [(job.uid, True)])


def test_a_schedule_shows_its_newest_archived_runs():
    cluster = current_cluster()
    cluster.limit(schedule_ended_runs=2)
    cluster.apply(commands.PutSchedule("s", JobSpec("", GROUPS), "* * * * *", "UTC", "t", "skip", "skip", 1))
    for id in "abcde":
        run = cluster.apply(commands.TriggerSchedule("s", id, id, cluster.now_ms))
        cluster.apply(commands.CancelJob(id))
        prune_all(cluster)
        restart(cluster)
    cluster.apply(commands.DeleteArchived(ArchivedJob("e", run.uid, "canceled")))

    state = cluster.state
    assert [run.id for run in schedule_info(state, state.schedules["s"]).runs] == ["d", "c"]
    assert (state.job_counts(), list(state.archived_jobs.uids)) == ({"canceled": 4}, ["a", "b", "c", "d"])
    assert len(state.schedules["s"].archived_runs) == 2


def test_a_job_with_a_short_keep_does_not_wait_behind_older_jobs():
    cluster = current_cluster()
    uids = []
    for spec in (JobSpec("usual", GROUPS), JobSpec("short", GROUPS, keep_ms=1_000)):
        uids.append(cluster.apply(commands.SubmitJob(spec, spec.id, cluster.now_ms)).uid)
        cluster.apply(commands.CancelJob(spec.id))
    ended_at_ms = cluster.state.jobs["short"].ended_at_ms

    assert prunable(cluster.state, 0, ended_at_ms + 999, retention_ms=300_000) is None
    due = prunable(cluster.state, 0, ended_at_ms + 1_000, retention_ms=300_000)
    assert [uid for uid, _ in due.jobs] == uids[1:]


@given(st.lists(st.tuples(st.integers(0, 3), st.none() | st.integers(0, 99)), max_size=20))
def test_no_repeated_submission_runs_twice_and_no_new_one_is_refused(steps: list[tuple[int, int | None]]):
    cluster, sent = current_cluster(), []
    cluster.limit(clients_max=2)
    for client, again in steps:
        cluster.now_ms += 1
        if sent and again is not None:
            command, uid = sent[again % len(sent)]
            with suppress(*[FailedPrecondition] * (uid != sent[-1][1])):
                assert cluster.apply(command).uid == uid
        else:
            id = f"j{len(sent)}"
            command = commands.SubmitJob(JobSpec(id, GROUPS), f"{client:032}#{len(sent)}", cluster.now_ms)
            sent.append((command, cluster.apply(command).uid))
            cluster.replies(commands.CancelJob(id), commands.DeleteJob(id))
            restart(cluster)
        assert not cluster.state.jobs


def test_only_successive_submissions_of_one_process_are_one_client(monkeypatch: pytest.MonkeyPatch):
    with submission_token() as first, submission_token() as concurrent:
        client, number = parse_token(first, "j")
    with submission_token() as later:
        assert parse_token(later, "j") == (client, number + 1)
    monkeypatch.setattr(os, "getpid", lambda: -1)
    with submission_token() as forked:
        assert len({parse_token(token, "j")[0] for token in (first, concurrent, forked)}) == 3


def test_the_next_submission_of_a_known_client_is_accepted_with_a_slow_clock():
    cluster = current_cluster()
    cluster.limit(clients_max=1)
    for id, token in (("a", "other"), ("b", f"{1:032}#1"), ("c", f"{1:032}#2")):
        assert cluster.apply(commands.SubmitJob(JobSpec(id, GROUPS), token, cluster.now_ms - 60_000)).id == id


def test_an_expiry_frees_the_id_and_counts_once_even_if_the_job_is_deleted_later():
    cluster = current_cluster()
    jobs = tuple(ArchivedJob(id, finished(cluster, id).uid, "succeeded") for id in "abc")
    prune_all(cluster)
    expiry = commands.ExpireArchived(0, jobs[:1])

    assert [cluster.apply(expiry), cluster.apply(expiry)] == [1, 0]
    restart(cluster)

    assert (cluster.state.job_counts(), cluster.state.deleted) == ({"succeeded": 2}, {})
    cluster.apply(commands.DeleteArchived(replace(jobs[0], expired=True)))
    assert (cluster.state.job_counts(), list(cluster.state.deleted)) == ({"succeeded": 2}, [jobs[0].uid])
    assert cluster.apply(commands.SubmitJob(JobSpec("a", GROUPS), "other", cluster.now_ms)).uid > jobs[0].uid
