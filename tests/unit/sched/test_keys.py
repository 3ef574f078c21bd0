"""The keys of runs and follow-ups, in a cluster and in one that was restored from it. tests/sim/durable has steps."""

import pytest
from msgspec.structs import replace

from tests.unit.sched.support import START_MS, Cluster
from tiflow.config.master import MasterConfig
from tiflow.errors import FailedPrecondition
from tiflow.master.archive.rows import job_row
from tiflow.master.archive.takeover import restore_command
from tiflow.master.replica.clocks import check_clock_for_restore
from tiflow.meta.takeover import LostCluster
from tiflow.sched.state.commands import (
    FORMAT,
    DeleteJob,
    FireSchedule,
    PutSchedule,
    RestoreJob,
    RetryTasks,
    SetFormat,
    SetProject,
    SubmitJob,
    TriggerSchedule,
)
from tiflow.sched.state.model import Job
from tiflow.spec.data.items import items_encode
from tiflow.spec.keys import derive_key, first_fence
from tiflow.spec.model import Command, GroupSpec, JobSpec, RetryPolicy

GROUP = GroupSpec("g", Command(("true",)), retry=RetryPolicy(1))
ALARM = JobSpec("", (GROUP,))
SPEC = JobSpec("j", (GROUP,), on_failure=ALARM, on_success=ALARM)
PUT = PutSchedule("tick", SPEC, "* * * * *", "UTC", "first", "allow", "run-once", START_MS, replaces=True)


def founded(origin: str = "origin") -> Cluster:
    cluster = Cluster()
    cluster.apply(SetFormat(FORMAT, origin))
    return cluster


def restored(cluster: Cluster) -> Cluster:
    """Return a copy whose revisions and times differ from now on."""
    copy = Cluster()
    copy.machine.restore(b"".join(cluster.machine.snapshot()))
    copy.now_ms += 777
    copy.apply(SetProject("other"))
    return copy


def fire(cluster: Cluster, job_id: str = "run") -> Job:
    schedule = cluster.state.schedules["tick"]
    at_ms = schedule.next_at_ms
    cluster.now_ms = max(cluster.now_ms, at_ms)
    return cluster.apply(FireSchedule("tick", schedule.uid, at_ms, at_ms, job_id, at_ms + 60_000))


def end(cluster: Cluster, outcome: str) -> str:
    """Run the job, and return the key of its follow-up."""
    if cluster.state.jobs["j"].ended_at_ms:
        cluster.apply(RetryTasks("j", f"retry {cluster.state.revision}"))
    cluster.register(slots=9)
    (placement,) = [one for one in cluster.schedule() if one.job_id == "j"]
    cluster.event(placement, outcome)
    return cluster.state.job_of(cluster.state.jobs["j"].follow_up.uid).key


def test_a_run_has_the_key_of_its_time_although_the_schedule_was_deployed_again():
    cluster, other = founded(), founded("another origin")
    cluster.apply(PUT)
    other.apply(PUT)
    again = restored(cluster)
    cluster.apply(replace(PUT, token="second"))

    key = fire(cluster).key

    assert fire(again).key == key
    assert len({key, fire(cluster, "next").key, fire(other).key}) == 3


@pytest.mark.parametrize(("lines", "keys_by_item"), [("ab", True), ("aba", False)])
def test_equal_items_of_a_run_do_not_share_a_key(lines: str, keys_by_item: bool):
    cluster = founded()
    cluster.apply(replace(PUT, spec=JobSpec("j", (replace(GROUP, count=0, items_file="/f"),))))

    run = cluster.apply(TriggerSchedule("tick", "one", "token", START_MS, {"g": (len(lines), items_encode(lines))}))

    assert run.spec.groups[0].keys_by_item is keys_by_item


def test_the_notification_of_a_missed_run_has_the_key_of_its_time():
    cluster = founded()
    cluster.apply(PUT)
    keys = []
    for one in (cluster, restored(cluster)):
        fire(one, job_id="")
        keys.append(one.state.job_of(one.state.schedules["tick"].follow_up.uid).key)

    assert keys[0] == keys[1] != ""


def test_a_repeated_trigger_has_the_same_key_although_its_run_gets_another_id():
    cluster = founded()
    cluster.apply(PUT)
    again = restored(cluster)

    key = cluster.apply(TriggerSchedule("tick", "one", "token", START_MS)).key

    assert again.apply(TriggerSchedule("tick", "two", "token", START_MS)).key == key
    assert again.apply(TriggerSchedule("tick", "three", "another token", START_MS)).key != key


def test_the_same_request_has_another_key_in_another_project():
    cluster = founded()
    cluster.apply(SetProject("p"))
    again = restored(cluster)

    key = cluster.apply(SubmitJob(SPEC, "token", START_MS)).key

    assert again.apply(SubmitJob(replace(SPEC, project="p"), "token", START_MS)).key != key


def test_a_job_that_reuses_an_id_has_another_key():
    cluster, spec = founded(), JobSpec("j", (GROUP,))
    first = cluster.apply(SubmitJob(spec, "first token", START_MS))
    cluster.register(slots=1)
    cluster.event(cluster.schedule()[0], "succeeded")
    cluster.apply(DeleteJob("j"))

    assert cluster.apply(SubmitJob(spec, "second token", START_MS)).key != first.key


def test_each_failure_is_one_notification_and_so_is_the_success():
    cluster = founded()
    cluster.apply(SubmitJob(SPEC, "token", START_MS))
    again = restored(cluster)

    first, second, success = (end(cluster, outcome) for outcome in ("failed", "failed", "succeeded"))

    assert len({first, second, success}) == 3
    assert [end(again, "failed"), end(again, "succeeded")] == [first, success]


def test_a_rebuild_remembers_how_many_failures_were_reported():
    cluster, rebuilt = founded(), founded("another origin")
    cluster.apply(SubmitJob(SPEC, "token", START_MS))
    end(cluster, "failed")
    job = cluster.apply(RetryTasks("j", "retry"))
    lost = LostCluster("lost", 99, [job_row(job, cluster.state.groups_of(job))], "origin", 0)

    rebuilt.apply(RestoreJob("lost", lost.floor, origin=lost.origin))
    rebuilt.apply(restore_command(lost.jobs[0], job.spec, lost))

    assert end(rebuilt, "failed") == end(cluster, "failed")


def test_the_derivation_of_keys_never_changes():
    assert derive_key("above", "call/charge/0", 1) == "c8ac7d23f51319727e92f38fad54761e"


def test_fences_stay_exact_in_javascript_whatever_the_clock_shows():
    assert first_fence(1 << 60) + 10**14 < 1 << 53


def test_a_restore_refuses_a_clock_that_is_behind_its_data():
    check_clock_for_restore(MasterConfig(), 5_000, 5_000)
    check_clock_for_restore(MasterConfig(restore_ignores_clock=True), 2_000, 5_000)
    with pytest.raises(FailedPrecondition, match=r"3\.0 s behind .* restore-ignores-clock = true"):
        check_clock_for_restore(MasterConfig(), 2_000, 5_000)
