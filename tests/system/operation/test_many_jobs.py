"""No request blocks the event loop of a master whose state is full of jobs. `pytest -s` shows the times."""

import math
import time
from collections import defaultdict
from collections.abc import Callable
from hashlib import sha256
from itertools import islice
from typing import Any
from uuid import uuid4

import pytest
from msgspec.structs import replace

from tests.support.calls import start_command
from tests.support.cluster import SLOWDOWN, eventually
from tests.support.many_jobs import COPIES, ROWS
from tests.system.security import probe
from tiflow.rpc import api
from tiflow.spec.data.blobs import BlobPart
from tiflow.spec.data.items import items_encode
from tiflow.spec.deployed.apps import AppFunction, AppVersion
from tiflow.spec.model import Blob, Command, JobSpec, Python, Selector, TaskSpec
from tiflow.views.job_filter import JobFilter

STEP_S_MAX = 0.025 * SLOWDOWN  #: CPU time: 10 ms with a margin; one pass over all jobs takes 250 ms
PATCH = """
from tests.support import many_jobs; many_jobs.install()
from tests.system.security import probe; probe.install("step", 0.001)
"""
#: these need other masters, and read no job
NOT_SENT = {"RaftTransfer", "ReadArchive", "Authenticate", "ShareToken", "WriteSecretKey", "ReadSecretKey"}
NOT_SENT |= {"GetAuthority", "AdmitMaster", "IssueCertificate", "RevokeCertificates"}  # these need TLS
NOT_SENT |= {"ExpectBlobs", "CopyBlobs", "ReportBlobs"}  # these are part of KeepBlobs
NOT_SENT |= {"RefusePlacement", "JoinGang", "KeepResult"}  # only executors send them
NOT_SENT |= {"ReadResult"}  # it needs a result from an executor
NOT_SENT |= {"GetStack", "Publish", "GetCheckpoint"}  # these need a running task
NOT_SENT |= {"AcknowledgeExecutor"}  # it needs a lost executor
NOWHERE = TaskSpec(Command(("true",)), selectors=(Selector("nowhere", "exists"),))

Ask = Callable[[api.Request[Any]], Any]


@pytest.mark.parametrize(
    "step_s_max",
    [pytest.param(math.inf, id="answers"), pytest.param(STEP_S_MAX, id="steps", marks=pytest.mark.tier(3))],
)
def test_each_request_is_answered_in_short_steps(new_cluster, step_s_max: float):
    config = {"keepalive-ttl": "60s", "metadata": {"retention": "1h"}}
    cluster = new_cluster(masters=1, executors=1, patches={"m1": PATCH}, master_config=config)
    client = cluster.client(timeout=120)
    start_command(client, ["false"], id="failed", retries=0).wait()
    start_command(client, ["true"], id="ended").wait()
    client.start(JobSpec("large", replace(NOWHERE, count=ROWS + 1))).cancel()
    for id in ("waiting", "fill"):
        client.start(JobSpec(id, NOWHERE))
    steps_s: dict[str, dict[int, float]] = defaultdict(dict)  # by name and round

    def measured(name: str, work: Callable[[], Any]) -> Any:
        probe.take(cluster.directory / "step")
        reply = work()
        client.job("failed").info()  # the probe records a step in the next one
        steps_s[name][round] = max(steps_s[name].get(round, 0), probe.take(cluster.directory / "step"))
        return reply

    def ask(request: api.Request[Any]) -> Any:
        if request.streams:
            replies = islice(client._masters.stream(lambda: request), 1 if type(request) is api.WatchEvents else 30)
            return measured(type(request).__name__, lambda: list(replies))
        return measured(type(request).__name__, lambda: client._masters.call(request))

    def metrics() -> str:
        return cluster.get("m1")

    for round in range(3):  # noqa: B007  `measured` uses it
        assert f'tiflow_jobs{{state="waiting"}} {COPIES + 2}.0' in measured("metrics", metrics)
        for requests in (
            read,
            change_jobs,
            use_pool,
            use_schedule,
            use_durable,
            use_app,
            use_blobs,
            manage,
        ):
            requests(ask)
        measured("a job runs", lambda: start_command(client, ["true"], priority=99).wait())
        best_s = {name: min(times_s.values()) for name, times_s in steps_s.items()}
        if max(best_s.values()) <= step_s_max:  # on a busy machine, even CPU times have outliers
            break

    for name in sorted(best_s, key=best_s.get):
        print(f"{name:20} {best_s[name] * 1_000:5.1f} ms")
    assert api.METHODS.keys() - steps_s.keys() == NOT_SENT
    assert {name: step_s for name, step_s in best_s.items() if step_s > step_s_max} == {}


def token() -> tuple[str, int]:
    return uuid4().hex, int(time.time() * 1_000)


def read(ask: Ask) -> None:
    def ids(**fields: Any) -> list[str]:
        return [job.id for job in ask(api.ListJobs(**fields)).jobs]

    assert ids(limit=1_000, filter=JobFilter(state=("waiting",))) == [
        f"waiting-{COPIES - back}" for back in range(1, 1_001)
    ]
    assert ids(before_uid=ask(api.GetJob("fill")).uid) == ["waiting", "large", "ended", "failed"]
    assert ids(filter=JobFilter(state=("failed",))) == ["failed"]
    assert ids(filter=JobFilter(q="rare")) == []
    assert ask(api.GetOverview()).jobs["waiting"] == COPIES + 2
    for id in ("large", f"waiting-{COPIES - 1}"):
        for kind in (api.GetJob, api.JobEvents, api.GetJobStory, api.GetGrid):
            ask(kind(id))
        ask(api.ListTasks(id, limit=1_000))
        ask(api.ListTasks(id, states=("failed",)))
        for request in (api.GetErrors(id), api.GetSignalTypes(id), api.GetTimeline(id), api.GetAttempts(id, 0)):
            ask(request)
    ask(api.GetOverview())
    ask(api.GetStatus())
    ask(api.WatchEvents(tail=100))
    ask(api.ListExecutorTasks(ask(api.ListExecutors())[0].name))
    assert ask(api.ReadExecutor(ask(api.ListExecutors())[0].uid, "OwnLog"))
    assert ask(api.WatchJob("large"))[-1].rows
    ask(api.GetResults(tuple(range(api.ENDED_JOBS_MAX))))
    assert ask(api.WaitJobs(tuple(range(api.WAITED_JOBS_MAX))))


def change_jobs(ask: Ask) -> None:
    bulk = api.ChangeJobs("cancel", JobFilter(state=("waiting",)), dry_run=True)
    assert ask(replace(bulk, cutoff=ask(bulk).cutoff)).jobs
    ask(api.CheckJob(JobSpec("new", NOWHERE)))
    ask(api.SubmitJob(JobSpec("new", NOWHERE, delay_ms=3_600_000), *token()))
    ask(api.RunNowJob("new", token()[0]))
    for kind in (api.PauseJob, api.ResumeJob, api.CancelJob, api.DeleteJob):
        ask(kind("new"))
    for request in (api.CloneJob("waiting", "new", *token()), api.CancelJob("new"), api.DeleteJob("new")):
        ask(request)
    uid = ask(api.RetryJob("large", token()[0])).uid
    ask(api.RerunLost("large", uid, row=1, index=0, others_from=0))  # row 0 is the cancellation
    ask(api.CancelJob("large"))


def use_durable(ask: Ask) -> None:
    items = items_encode([{}])
    master = replace(NOWHERE, work=Python("a:b", runs_as="workflow"), items=items)
    ask(api.SubmitJob(JobSpec("durable", master, open=True), *token()))
    ask(api.SendSignal("durable", "go", b"\xc0", "signal"))
    ask(api.WatchReply("durable", "signal"))
    ask(api.WatchValues("durable", "progress"))
    ask(api.ReadKeptLog("durable"))
    assert ask(api.ListSteps("durable")).signals == {"go": 1}
    for request in (api.CancelJob("durable"), api.DeleteJob("durable")):
        ask(request)


def use_app(ask: Ask) -> None:
    job = JobSpec("", replace(NOWHERE, work=Python("a:f", deployed="shop/f")), is_call=True)
    master = replace(NOWHERE, work=Python("a:w", runs_as="workflow", deployed="shop/w"))
    workflow = JobSpec("", replace(master, items=items_encode([{}])), open=True)
    functions = {"f": AppFunction("a:f", job), "w": AppFunction("a:w", workflow)}
    version = AppVersion("a" * 12, TaskSpec(Python("")), functions)
    ask(api.DeployApp("shop", version, token()[0]))
    ask(api.StartCall("shop/f", api.JsonArguments(b"[[], {}]"), "call", *token()))
    ask(api.GetArguments("call"))
    ask(api.GetLongPreview("call"))
    ask(api.GetCatalog("shop"))
    ask(api.GetFunction("shop", "f"))
    ask(api.StartCall("shop/w", api.JsonArguments(b"[[], {}]"), "run", *token()))
    for request in (api.UpgradeJob("run"), api.CancelJob("run"), api.DeleteJob("run")):
        ask(request)
    ask(api.DeployApp("shop", replace(version, id="b" * 12), token()[0], ask(api.GetApp("shop")).revision))
    ask(api.RollbackApp("shop", version.id, token()[0], ask(api.GetApp("shop")).revision))
    for request in (
        api.PauseApp("shop"),
        api.ResumeApp("shop"),
        api.CancelJob("call"),
        api.DeleteJob("call"),
        api.SetLimit("mail", concurrency=1),
        api.ListLimits(),
    ):
        ask(request)
    ask(api.DeleteApp("shop", ask(api.ListApps())[0].revision))


def use_pool(ask: Ask) -> None:
    calls, client = TaskSpec(Python("m:f", attached=True), 0, selectors=NOWHERE.selectors), "1" * 32
    uid = ask(api.OpenCalls(JobSpec("pool", calls), client, 60_000, *token())).uid
    part = api.CallsPart(uid, 0, calls, api.EncodedArguments(items_encode([0, 1]), 0, map_count=2))
    ask(api.SubmitCalls(client, follow=(uid,), parts=(part,)))
    ask(api.SubmitCalls(client, cancel=(api.Cancellation(uid, 0, 0, 2, False),)))
    ask(api.SubmitCalls(client, close=(uid,)))
    ask(api.StartJobs((api.SubmitJob(JobSpec("streamed", NOWHERE), *token()),)))
    for kind in (api.CancelJob, api.DeleteJob):
        ask(kind("streamed"))
    ask(api.DeleteJob("pool"))


def use_schedule(ask: Ask) -> None:
    ask(api.CreateSchedule("s", JobSpec("", NOWHERE), "0 0 29 2 *", "UTC", "skip", "skip", token()[0]))
    run = ask(api.TriggerSchedule("s", *token())).id
    ask(api.StartBackfill("s", "2020-01-01", "2024-12-31", token()[0]))
    ask(api.ListSchedules())
    ask(api.GetScheduleGrid("s"))
    for kind in (api.StopBackfill, api.GetSchedule, api.PauseSchedule, api.ResumeSchedule, api.DeleteSchedule):
        ask(kind("s"))
    ask(api.CancelJob(run))
    ask(api.DeleteJob(run))


def use_blobs(ask: Ask) -> None:
    data = token()[0].encode()
    blob = Blob(sha256(data).hexdigest(), len(data))
    keep = api.KeepBlobs(token()[0], "default", (blob,))
    holder = eventually(lambda: ask(keep).target).holder
    ask(api.WriteBlobs(holder, "default", (BlobPart(blob, 0, data),)))
    eventually(lambda: ask(keep).is_safe)
    ask(api.FindBlobs("default", (blob,)))
    ask(api.IsHolderDown("default", "nobody"))
    ask(api.ReadBlobs(holder, "default", (blob,)))
    ask(api.RenewLeases(end=(keep.lease,)))


def manage(ask: Ask) -> None:
    ask(api.Acknowledge("failed"))
    ask(api.AcknowledgeAll())
    for kind in (api.ListProjects, api.ListExecutors, api.GetResultStore, api.RaftStatus, api.FinalizeUpgrade):
        ask(kind())
    for request in (api.SetProject("p"), api.DeleteProject("p"), api.DrainExecutor("e1"), api.UndrainExecutor("e1")):
        ask(request)
    for request in (api.HoldCluster(1_000), api.ResumeCluster(), api.BackupCluster(), api.RaftSnapshot()):
        ask(request)
    for request in (api.CreateToken(id := uuid4().hex[:12], bytes(32), "t", "viewer"), api.RevokeToken(id)):
        ask(request)
    for request in (api.PutSecret("default/s", "s"), api.DeleteSecret("default/s"), api.GetTicket(1, "e")):
        ask(request)
    for kind in (
        api.GetCaller,
        api.ListTokens,
        api.ListSecrets,
        api.RotateSecretKey,
        api.CloseJoining,
    ):
        ask(kind())
    for request in (api.InspectMaster(), api.InspectExecutors(), api.ReportMaster(), api.ReportExecutor("e1")):
        ask(request)
