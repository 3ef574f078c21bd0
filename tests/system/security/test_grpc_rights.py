"""Every wrong caller is refused on every gRPC method of the masters."""

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support import foreign_objects
from tests.support.calls import start_command, start_workflow, steps_of
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.support.principals import issue_without_role, named
from tests.system.security.rights import ALLOWED, PATHS, Callers, is_refused
from tiflow.rpc.api.access import GetCaller
from tiflow.rpc.api.attempts import GetAttempts, ListExecutorTasks, ListItems, ListTasks
from tiflow.rpc.api.blobs import HolderRequest, KeepBlobs, RenewPins
from tiflow.rpc.api.jobs import GetJob, ListJobs, WaitJobs, WatchJob
from tiflow.rpc.api.methods import METHODS
from tiflow.rpc.api.overview import GetOverview
from tiflow.rpc.api.read_relay import ReadExecutor
from tiflow.rpc.api.request import Request
from tiflow.rpc.api.schedules import CreateSchedule, ListSchedules
from tiflow.rpc.api.status import WatchEvents
from tiflow.rpc.api.workflows import ListSteps
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security.principal import ROLES, Principal
from tiflow.security.rights import RIGHTS
from tiflow.security.tls import Tls
from tiflow.security.tokens import new_token
from tiflow.spec.model import Blob, Command, JobSpec, TaskSpec
from tiflow.spec.steps import StepFilter
from tiflow.v1 import tiflow_pb2 as public

pytestmark = pytest.mark.tier(1)

TASK = TaskSpec(Command(("true",)), env={"PASSWORD": "hunter2"})


@pytest.fixture(scope="module")
def callers() -> Iterator[Callers]:
    config = {"metadata": {"retention": "0s"}}
    patch = "from tiflow.master.api import job_list; job_list.SEARCHED_MAX = 2"
    patches = dict.fromkeys(("m1", "m2", "m3"), patch)
    no_drain = {"drain-timeout": "0s"}  # the tests leave tasks running
    cluster = Cluster(executors=1, slots=8, tls=True, master_config=config, executor_config=no_drain, patches=patches)
    with cluster, ExitStack() as stack:
        callers = Callers(cluster, stack)
        for name in ("red", "blue", "green"):
            callers.admin.projects.set(name)
        yield callers


def test_each_protobuf_method_has_a_row():
    assert PATHS.keys() - METHODS.keys() <= RIGHTS.keys()


@pytest.mark.parametrize("base", [Request[None], HolderRequest[None], GetCaller])
def test_a_request_class_without_its_own_right_cannot_be_defined(base: Any):
    with pytest.raises(TypeError, match="Forgotten: must declare who may call it"):

        class Forgotten(base, frozen=True):
            pass


@pytest.mark.tier(2)
def test_a_caller_without_a_valid_proof_can_call_nothing(callers: Callers):
    expired, revoked, valid = callers.token("admin", ttl=1), callers.token("admin"), callers.token("admin")
    proofs = {
        "none": "",
        "nonsense": "x",
        "unknown": new_token(),
        "wrong secret": valid.replace(valid.split("_")[2], "0" * 64),
        "expired": expired,
        "revoked": revoked,
        "revoked certificate": callers.certificate(named("fired")),
        "no role, but the host of the masters": issue_without_role(callers.cluster.certificates, ["127.0.0.1"]),
        "master of another cluster": callers.certificate(named("m8"), "staging"),
    }
    ahead = callers.certificate(Principal("user", "hasty", "admin", issued_at_ms=2**46))
    callers.admin.admin.revoke_certificates("hasty")
    eventually(partial(is_refused, callers.client(ahead)))  # although the clock of its issuer was ahead
    callers.admin.tokens.revoke(revoked)
    number = callers.admin.admin.revoke_certificates("fired")
    for name in ("expired", "revoked certificate"):
        eventually(partial(is_refused, callers.client(proofs[name])))

    for name, proof in proofs.items():
        for address in (callers.leader, callers.follower):
            assert callers.walk(proof, address) == dict.fromkeys(PATHS, "UNAUTHENTICATED"), name
    later = ["fired", "--role=admin", f"--after-revocation={number}", "--json"]
    paths = json.loads(callers.cluster.cli("cert", "issue", str(callers.cluster.certificates), *later).stdout)
    assert callers.client(Tls(**paths)).admin.whoami().role == "admin"


@pytest.mark.parametrize("who", ALLOWED)
def test_each_kind_and_role_can_call_only_its_methods(callers: Callers, who: str):
    included = ROLES[: ROLES.index(who) + 1] if who in ROLES else [who]
    expected = {name for name in PATHS if any(re.fullmatch(ALLOWED[one], name) for one in included)}
    is_process = who in ("master", "executor")
    proof = callers.certificate(Principal(who, "other")) if is_process else callers.token(who)
    second = callers.certificate(Principal("user", who, who)) if who in ROLES else proof

    for codes in (callers.walk(proof, callers.follower), callers.walk(second, callers.leader)):
        assert {name for name, code in codes.items() if code != "PERMISSION_DENIED"} == expected
        assert not {"UNAUTHENTICATED", "INTERNAL", "UNKNOWN"} & set(codes.values())


def test_each_field_of_each_request_is_attacked_or_names_no_object():
    assert not foreign_objects.uncovered(), "add these to tests/support/foreign_objects.py"


@pytest.mark.parametrize(("archived", "home"), [(False, "blue"), (True, "default")])
def test_no_method_reaches_an_object_of_another_project(callers: Callers, archived: bool, home: str):
    admin = callers.admin
    job = start_command(admin, ["true"], id=f"theirs-{archived}-{home}", project="red", selectors=["never"])
    own = start_command(admin, ["true"], project=home, selectors=["never"])
    admin.services.masters.call(schedule("theirs", "red"))
    admin.services.masters.call(KeepBlobs("pin", "red", (Blob("0" * 64, 1),), only_pin=True))
    calls = admin.services.masters.call(foreign_objects.open_calls("red"))
    if archived:
        job.cancel()
        eventually(lambda: not admin.services.masters.call(WaitJobs((job.uid,)))[0].id)
    scene = foreign_objects.Scene(home, own.id, job.id, job.uid, calls.uid)
    token = callers.token("operator", home)

    def their_objects() -> object:
        jobs = [admin.services.masters.call(GetJob(id)) for id in (job.id, calls.id)]
        lost_pins = admin.services.masters.call(RenewPins(("pin",)))
        return [(one.state, one.total) for one in jobs], admin.schedules.get("red:theirs"), lost_pins

    before, wrong = their_objects(), []
    with MasterChannel([callers.follower], 60, tls=callers.guest, token=token) as channel:
        for attack in foreign_objects.attacks(scene):
            channel.project = attack.current_project
            answer = foreign_objects.answer_to(channel, attack.request)
            if not re.search(attack.expected, answer):
                wrong.append(f"{attack.request!r:.200}: {answer:.300}")

    assert not wrong, "\n".join(wrong)
    assert their_objects() == before


@pytest.mark.tier(2)
def test_the_owner_of_an_object_is_not_refused(callers: Callers):
    job = start_command(callers.admin, ["true"], project="red", selectors=["never"])
    scene = foreign_objects.Scene("red", job.id, job.id, job.uid)
    owner = callers.client(callers.token("operator", "red")).services.masters

    for attack in foreign_objects.generated_attacks(scene):
        if not isinstance(attack.request, ReadExecutor | HolderRequest):  # these need a real executor
            assert "PermissionDenied" not in foreign_objects.answer_to(owner, attack.request), attack


def test_no_public_method_reaches_an_object_of_another_project(callers: Callers):
    job = start_command(callers.admin, ["true"], project="red", selectors=["never"])
    starts = (
        {"call": {"function": "red:theirs/f"}},
        {"call": {"function": "theirs/f", "options_json": '{"project": "red"}'}},
        {"job_json": '{"argv": ["true"], "project": "red"}'},
        {"job_json": '{"argv": ["true"], "id": "red:new"}'},
    )
    requests = [("StartJob", public.StartJobRequest(**start)) for start in starts]
    for method in public.DESCRIPTOR.services_by_name["Jobs"].methods:
        if method.name not in ("StartJob", "ListJobs"):
            kind = getattr(public, method.input_type.name)
            requests.append((method.name, kind(id=job.id)))
    outsider = callers.token("operator", "blue")

    for name, request in requests:
        (code,) = callers.walk(outsider, callers.follower, {f"Jobs/{name}": request.SerializeToString()}).values()
        assert code == "PERMISSION_DENIED", request


@pytest.mark.tier(2)
def test_lists_show_only_the_own_projects_and_viewers_see_no_input(callers: Callers):
    admin, submitter = callers.admin, callers.client(callers.token("submitter", "green"))
    viewer, before = callers.client(callers.token("viewer", "green")), leader_overview(admin).archived
    theirs: dict[str, Any] = {"project": "red", "labels": {"project": "green"}, "retries": 0}
    first = start_command(submitter, ["true", "{item}"], items=["hunter2"], env={"PASSWORD": "hunter2"})
    for number in range(5):
        start_command(admin, ["false"], id=f"hidden-{number}", **theirs).wait()
    with submitter.executor(id="pool") as pool:
        assert pool.submit(abs, -1).result() == 1
        assert viewer.job("pool").info().project == "green"
    long = start_command(submitter, ["true"], env={"WORD": "hunter2"}, selectors=["never"])
    running = start_command(admin, ["sleep", "600"], id="hidden-running", **theirs)
    admin.services.masters.call(schedule("hidden", "red"))
    eventually(lambda: leader_overview(admin).archived >= before + 6 and running.info().running)

    seen, page = [], None
    while page is None or page.next:
        seen += (page := viewer.jobs(limit=2, before_uid=page.next if page is not None else 0))
    assert [job.id for job in seen if job.id != "pool"] == [long.id, first.id]
    assert viewer.jobs(project="red") == viewer.jobs(project=["red", "green"], search="hidden") == ()
    assert [project.name for project in viewer.projects.list()] == ["green"]
    for request in (ListJobs(), ListSchedules(), GetOverview(), ListExecutorTasks("e1")):
        assert ["hidden" in repr(one.services.masters.call(request)) for one in (admin, viewer)] == [True, False], (
            request
        )
    for read in (
        lambda client: eventually(client.admin.overview, retry=(tiflow.errors.Unavailable,)),  # it waits only briefly
        lambda client: list(client.admin.cluster_events(tail=10_000)),
    ):
        assert ["hidden" in repr(read(one)) for one in (admin, viewer)] == [True, False], read
    inputs = (
        GetJob(first.id, True),
        GetJob(long.id, True),
        ListTasks(first.id),
        ListItems(first.id),
        GetAttempts(first.id, 0),
    )
    for request in inputs:
        assert ["hunter2" in repr(one.services.masters.call(request)) for one in (submitter, viewer)] == [True, False]


def test_viewers_see_neither_the_signals_nor_the_arguments_of_a_durable_job(callers: Callers):
    submitter, viewer = (callers.client(callers.token(role, "blue")) for role in ("submitter", "viewer"))

    @tiflow.workflow
    def private(word: str) -> None:
        tiflow.task(len).submit(tiflow.signal("word").result()).result()

    job = start_workflow(submitter, private, ("hunter2",), {})
    job.signal("word", "hunter2")
    job.result()

    for request in (ListSteps(job.id), ListTasks(job.id), GetJob(job.id, True), ListJobs()):
        assert ["hunter2" in repr(one.services.masters.call(request)) for one in (submitter, viewer)] == [True, False]
    search = ListSteps(job.id, filter=StepFilter(text="hunter"))  # it must not confirm a guess
    assert [len(one.services.masters.call(search).steps) for one in (submitter, viewer)] == [1, 0]
    assert "hunter2" not in repr(viewer.job(job.id).wait())
    assert not [task for task in submitter.services.masters.call(ListTasks(job.id)) if "pickled" in repr(task)]
    digests = [one.services.masters.call(ListSteps(job.id)).steps[1].spec.digest for one in (submitter, viewer)]
    assert list(map(bool, digests)) == [True, False]
    assert [step.result for step in steps_of(viewer.job(job.id)).steps] == ["", "7"]


def test_viewers_do_not_see_the_arguments_of_a_later_round(callers: Callers):
    submitter, viewer = (callers.client(callers.token(role, "blue")) for role in ("submitter", "viewer"))

    @tiflow.workflow
    def private(word: str) -> None:
        if word == "hunter":
            tiflow.continue_as_new(word + "2")

    job = start_workflow(submitter, private, ("hunter",), {})
    job.result()

    pages = [one.services.masters.call(ListSteps(job.id)) for one in (submitter, viewer)]
    assert ["hunter2" in repr(page) for page in pages] == [True, False]
    assert steps_of(viewer.job(job.id)).steps[0].state == "succeeded"


@pytest.mark.tier(2)
def test_a_project_cannot_fill_the_masters(callers: Callers):
    callers.admin.projects.set("greedy")
    greedy = callers.client(callers.token("submitter", "greedy"))
    start_command(greedy, ["true"], id="archived", selectors=["never"]).cancel()

    def all_ended_jobs_are_archived() -> bool:
        status = leader_overview(callers.admin)
        return status.archived == sum(status.jobs.get(state, 0) for state in ("succeeded", "failed", "canceled"))

    eventually(all_ended_jobs_are_archived)
    start_command(greedy, ["true"], env={"LARGE": "x" * 3_000_000}, selectors=["never"])
    callers.admin.projects.set("greedy", memory_max=3_000_000)

    for add in (
        lambda: start_command(greedy, ["true"]),
        lambda: greedy.services.masters.call(schedule("more", "greedy")),
        lambda: greedy.job("archived").retry(),
        lambda: start_command(callers.admin, ["true"], project="greedy"),
    ):
        with pytest.raises(tiflow.errors.ResourceExhausted, match="tiflow project set greedy --memory-max"):
            add()
    assert start_command(callers.client(callers.token("submitter", "blue")), ["true"]).wait().state == "succeeded"


def test_deleting_a_project_ends_its_certificates_and_the_streams_that_see_it(callers: Callers):
    admin, user = callers.admin, Principal("user", "leaver", "viewer", ("gone",))
    admin.projects.set("gone")
    certificate = callers.certificate(user)
    proofs = certificate, callers.token("viewer", "gone"), callers.token("viewer", "gone", "red")
    streams = [callers.client(proof).services.masters.stream(WatchEvents, limit_s=None) for proof in proofs]
    for stream in streams:
        next(stream)

    admin.projects.delete("gone")
    admin.projects.set("gone")

    for stream in streams:
        with pytest.raises(tiflow.errors.Unauthenticated, match="delet"):
            list(stream)
    assert is_refused(callers.client(certificate))
    assert not is_refused(callers.client(callers.certificate(user)))


def test_a_revocation_ends_open_streams(callers: Callers):
    job, token = start_command(callers.admin, ["true"], selectors=["never"]), callers.token("viewer")
    certificate = callers.certificate(Principal("user", "reader", "viewer"))
    request = partial(WatchJob, job.id)
    streams = [callers.client(proof).services.masters.stream(request, limit_s=None) for proof in (token, certificate)]
    for stream in streams:
        next(stream)

    callers.cluster.cli("token", "revoke", token.split("_")[1], check=True)
    callers.cluster.cli("token", "revoke", "--certificates", "reader", check=True)

    for stream in streams:
        with pytest.raises(tiflow.errors.Unauthenticated, match="was revoked"):
            list(zip(range(8), stream, strict=False))


HOLD_CALLS = """
import asyncio, pathlib
from tiflow.master.auth import rate_limits
rate_limits.SUBMISSIONS_PER_S = 0.1  # so each submission waits
async def wait(*_):
    (held := pathlib.Path({path!r})).touch()
    while held.exists():
        await asyncio.sleep(0.02)
rate_limits.Allowance._wait = wait
"""


def test_a_call_that_waits_for_a_permit_does_not_outlive_its_token(tmp_path: Path):
    held = tmp_path / "held"
    patches = {"m1": HOLD_CALLS.format(path=str(held))}
    with Cluster(masters=1, executors=0, patches=patches) as cluster, ThreadPoolExecutor() as threads:
        token = cluster.cli("token", "create", "leaver", "--role", "submitter", check=True).stdout.strip()
        submission = threads.submit(start_command, cluster.client(token=token), ["true"])
        eventually(held.exists)

        cluster.client().tokens.revoke(token)
        held.unlink()

        assert isinstance(submission.exception(), tiflow.errors.Unauthenticated)


def test_a_master_replaces_its_revoked_token(callers: Callers):
    name = callers.cluster.wait_leader()
    old = callers.cluster.admin_token(name)
    callers.client(old).tokens.revoke(old)

    eventually(lambda: is_refused(callers.client(old)) and callers.cluster.admin_token(name) != old)
    eventually(lambda: not is_refused(callers.client(callers.cluster.admin_token(name))))


def schedule(name: str, project: str) -> CreateSchedule:
    spec = JobSpec(name, TASK, project=project)
    return CreateSchedule(name, spec, "0 0 1 1 *", "UTC", "skip", "skip", new_token()[:20], True, True)
