"""What the leader counts, and what a scrape costs."""

import cProfile
import os
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from prometheus_client import generate_latest
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

import tiflow
from tests.support.metrics import samples
from tests.support.replica import context_of, lone_replica
from tests.unit.sched.support import POLICY, Cluster
from tests.unit.sched.test_pools import add, open_job
from tiflow.daemon.metrics import MetricsPage
from tiflow.master.blobs.replicator import BlobReplicator
from tiflow.master.monitoring.projects import IDLE_MS, LABELS_MAX
from tiflow.master.monitoring.work import WorkMetrics
from tiflow.master.server.metrics import Monitoring
from tiflow.master.sessions.leases import Leases
from tiflow.master.sessions.session import Session
from tiflow.raft.api import Member
from tiflow.raft.node import RaftConfig, RaftNode
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.commands import (
    AppendCalls,
    CancelJob,
    DeleteJob,
    FireSchedule,
    PauseJob,
    PutSchedule,
    ResumeJob,
    SetProject,
    SubmitJob,
)
from tiflow.sched.state.tables import Usage
from tiflow.spec.model import Command, GroupSpec, JobSpec
from tiflow.web.monitoring import REQUEST_SERIES_MAX, HttpMetrics

GROUP = GroupSpec("g", Command(("true",)), retry=POLICY)


class Counted(Cluster):
    def __init__(self) -> None:
        super().__init__()
        self.work = WorkMetrics(lambda: True)
        self.machine.before_commit.append(self.work.count)

    def scrape(self) -> dict[str, float]:
        page = MetricsPage()
        self.work.write(page, self.state)
        self.work.projects.write_gauges(page, self.state)
        return samples(generate_latest(page).decode())


@pytest.mark.parametrize("has_ended", [False, True])
def test_an_appended_call_waits_from_its_own_submission(has_ended: bool):
    cluster = Counted()
    executor, job = cluster.register(slots=2), add(cluster, open_job(cluster), 1)
    first = cluster.place(job, executor, 0, 1)
    if has_ended:
        cluster.event(first, "succeeded")
    cluster.now_ms += 50_000
    cluster.apply(AppendCalls(job.uid, 2, "g", b"\x91\x00"))
    cluster.now_ms += 2_000
    cluster.place(job, executor, 1, 2)

    assert cluster.scrape()['task_wait_seconds_sum{project="default"}'] == pytest.approx(2, abs=0.1)


def test_each_event_counts_once():
    cluster = Counted()
    executor, job = cluster.register(slots=10), cluster.submit(count=10)
    cluster.apply(PauseJob("j"))
    cluster.now_ms += 50_000
    cluster.apply(ResumeJob("j"))
    cluster.now_ms += 2_000
    placement = cluster.place(job, executor, 0, 8)
    cluster.now_ms += 4_000
    for _ in range(2):
        cluster.event(placement, "succeeded", 0, 3, run_ms=3_000, cpu_us=500_000)
    cluster.event(placement, "failed", 3, 4, final=True, run_ms=4_000)
    cluster.event(placement, "failed", 4, 6, run_ms=4_000)
    executor = cluster.crash(executor)
    cluster.now_ms += 500
    again = cluster.place(job, executor, 6, 8, attempt=2)
    cluster.apply(CancelJob("j"))
    cluster.event(again, "canceled")
    cluster.apply(DeleteJob("j"))
    cluster.machine.restore(b"".join(Machine().snapshot()))  # as the repair of a state does
    for entry in cluster.log:
        cluster.machine.apply(entry)

    assert {name: value for name, value in cluster.scrape().items() if value and "_bucket" not in name} == {
        'jobs_ended_total{project="default",state="canceled"}': 1,
        'tasks_ended_total{outcome="succeeded",project="default"}': 3,
        'tasks_ended_total{outcome="failed",project="default"}': 1,
        'tasks_ended_total{outcome="canceled",project="default"}': 6,
        "tasks_placed_total": 10,
        'task_attempts_total{outcome="succeeded"}': 3,
        'task_attempts_total{outcome="failed"}': 3,
        'task_attempts_total{outcome="canceled"}': 2,
        'task_attempts_total{outcome="lost"}': 2,
        'task_attempts_lost_total{reason="expired"}': 2,
        'task_wait_seconds_count{project="default"}': 10,
        'task_wait_seconds_sum{project="default"}': 8 * 2 + 2 * 0.5,
        "task_start_seconds_count": 6,
        "task_start_seconds_sum": 3 * 1,
        "task_run_seconds_count": 6,
        "task_run_seconds_sum": 3 * 3 + 3 * 4,
        "task_cpu_seconds_total": 0.5,
        "sessions_expired_total": 1,
    }
    assert not cluster.work._ready_at_ms


def test_runs_of_schedules_count_by_result():
    cluster = Counted()
    put = PutSchedule("s", JobSpec("s", (GROUP,)), "* * * * *", "UTC", "t", "skip", "skip", cluster.now_ms)
    uid = cluster.apply(put).uid
    for job_id in ("first", "second", ""):
        fire = FireSchedule("s", uid, cluster.now_ms, cluster.now_ms, job_id, cluster.now_ms + 60_000)
        cluster.replies(fire, fire)
        cluster.now_ms += 60_000

    for result in ("started", "skipped", "missed"):
        assert cluster.scrape()[f'schedule_runs_total{{result="{result}"}}'] == 1


def test_projects_have_few_series_whose_increase_is_exact():
    cluster = Counted()
    before, increase = cluster.scrape(), 0.0
    for hour in range(2):
        cluster.now_ms += IDLE_MS + 1
        names = [f"p{hour}-{number}" for number in range(60)]
        cluster.replies(*map(SetProject, names))
        specs = [JobSpec(name, (replace(GROUP, count=n + 1),), project=name) for n, name in enumerate(names)]
        submit = [SubmitJob(spec, spec.id, cluster.now_ms) for spec in specs]
        for commands, tasks in (([*submit, CancelJob(names[0])], sum(range(2, 61))), (map(CancelJob, names), 0)):
            cluster.replies(*commands)
            after = cluster.scrape()
            steps = [after[key] - before[key] for key in after.keys() & before if key.startswith("jobs_ended")]
            waiting = [value for key, value in after.items() if key.startswith("tasks_waiting")]
            assert (min(steps), len(waiting), sum(waiting)) == (0, LABELS_MAX + 1, tasks)
            assert f'tasks_waiting{{project="{names[-1]}"}}' in after
            before, increase = after, increase + sum(steps)

    assert increase == 120


async def test_a_scrape_of_a_large_cluster_does_not_look_at_each_job(tmp_path):
    """Counts calls, because times depend on the machine. `make bench NAME=web` measures the time."""
    cluster, leases = Cluster(), Leases(5.0)
    executor, state = cluster.register(), cluster.state
    state.executors = {name: replace(executor, uid=name, name=name) for name in map(str, range(1_000))}
    state.rebuild_indexes()
    state.jobs = None  # any access fails
    state.usage = {str(number): Usage(1, 1) for number in range(state.bounds.projects_max)}
    leases.begin_term(state, 0.0)
    sessions = {uid: Session(uid, 1, 1, uid) for uid in state.executors}
    raft = RaftNode(RaftConfig(name="m", members=(Member("m", "127.0.0.1:1"),), data_dir=str(tmp_path)), Machine())
    replica = lone_replica(cluster.machine, raft, SimpleNamespace(wall_ms=int))
    leases_at_3_s = SimpleNamespace(age_s=lambda: leases.age_s(3.0))
    leader = SimpleNamespace(sessions=sessions, blobs=BlobReplicator(replica, sessions, None), leases=leases_at_3_s)
    context = SimpleNamespace(**vars(context_of(replica)), leader=leader)
    monitoring = Monitoring(context, SimpleNamespace(status=dict))
    await raft.start()
    with cProfile.Profile() as profile:
        text = await monitoring.scrape()
    await raft.stop()

    found = samples(text)
    assert (found['slots{state="free"}'], found["session_lease_age_seconds_max"]) == (2_000, 3)
    assert len(found) < 1_300
    # Only tiflow's own calls count: from Python 3.12 on, the profile includes the thread that formats the text.
    package = os.path.dirname(tiflow.__file__)
    own = [entry for entry in profile.getstats() if getattr(entry.code, "co_filename", "").startswith(package)]
    assert 1_000 < sum(entry.callcount for entry in own) < 11_000


async def test_callers_cannot_choose_the_labels_of_requests():
    async def answer(request):
        return Response(status_code=int(request.path_params["code"]))

    async def ignore(*_): ...

    async def ask(method: str, path: str):
        await app({"type": "http", "method": method, "path": path, "headers": []}, ignore, ignore)

    metrics, page = HttpMetrics(), MetricsPage()
    app = metrics.middleware(Starlette(routes=[Route("/a/{code}", answer)]))
    await ask("BREW", "/coffee")
    with pytest.raises(ValueError, match="bug"):
        await ask("GET", "/a/bug")
    for code in range(200, 600):
        await ask("GET", f"/a/{code}")
    metrics.write(page)

    found = {key: value for key, value in samples(generate_latest(page).decode()).items() if "_total" in key}
    assert found['http_requests_total{code="404",method="other",route="other"}'] == 1
    assert found['http_requests_total{code="500",method="GET",route="/a/{code}"}'] == 2
    assert (len(found), sum(found.values())) == (REQUEST_SERIES_MAX + 2, 402)
