"""The whole result and arguments of a step can be read in Python, on the command line and in REST."""

import dataclasses
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec.structs import replace

import tiflow
from tests.support.apps import write_app
from tests.support.calls import spec_of, start_workflow, steps_of
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tests.system.storage.archiving import ARCHIVE_ON_DEMAND, archive
from tiflow.errors import FailedPrecondition, NotFound, PermissionDenied
from tiflow.master.api.step_values import READERS_MAX
from tiflow.master.views.problems import failure_of
from tiflow.rpc.api.workflows import GetStepValue
from tiflow.spec.steps import STEP_VALUE_LABEL
from tiflow.types import JobInfo

pytestmark = pytest.mark.tier(2)

SECRET = "0pen-sesame"
CHAT = """
import dataclasses, os, pathlib

@dataclasses.dataclass
class Reply:
    words: list
    api_key: str = "sk-123"

@tiflow.task
def ask(history, count):
    with open(pathlib.Path(FOLDER) / "asked", "a") as file:
        file.write("x")
    return Reply([f"word {number}" for number in range(count)])

@tiflow.task
def plain(size):
    return "a" * size

@tiflow.task(secrets={"DB": "default/db"})
def leak():
    return Reply(["." * 500, "it is " + os.environ["DB"]])

@tiflow.task(show_values=False)
def private(word):
    return word

@tiflow.task
def fail(reason):
    raise ValueError(reason)

@tiflow.workflow
def chat(question):
    history = [question]
    history.append(ask(history, 100_000))  # step 1
    history.append("thanks")
    plain.submit(0).result()  # step 2
    ask(tiflow.unchecked(history[2:]), count=1)  # step 3
    plain(60_000)  # step 4
    plain(600_000)  # step 5
    leak()  # step 6
    private("hidden")  # step 7
    tiflow.signal("go").result()  # step 8
    fail({"why": "!" * 300})  # step 9

@tiflow.workflow
async def cleans_up():
    try:
        await tiflow.signal("never")
    finally:
        await plain.submit(size=3)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    config = {"metadata": {"retention": "0s"}}
    with Cluster(masters=1, executors=1, slots=2, master_config=config, patches={"m1": ARCHIVE_ON_DEMAND}) as cluster:
        client = cluster.client()
        client.secrets.put("default/db", SECRET)
        code = f"FOLDER = {str(cluster.directory)!r}\n{CHAT}"
        client.apps.deploy(write_app(cluster.directory / "bot", code, app="bot"))
        yield cluster


@pytest.fixture(scope="module")
def chat(cluster: Cluster) -> tiflow.Job:
    job = cluster.client().function("bot/chat").start("why?")
    job.signal("go", "approved")
    assert "ValueError" in job.wait().error
    archive(cluster, cluster.client(), 1)
    return job


def with_role(cluster: Cluster, role: str, **fields: object) -> Http:
    admin = Http.of(cluster)
    return Http(admin.address, token=admin("POST", "tokens", {"name": role, "role": role, **fields})["token"])


def readers(cluster: Cluster) -> list[JobInfo]:
    return [job for job in cluster.client().jobs() if job.id.startswith(STEP_VALUE_LABEL)]


def test_the_values_of_an_archived_run_are_whole_and_reading_them_runs_no_step(cluster: Cluster, chat: tiflow.Job):
    words = [f"word {number}" for number in range(100_000)]
    assert steps_of(chat).steps[0].task == 0  # it has run in the workflow's process

    assert chat.step_result(1, pickles=False) == {"$type": "Reply", "words": words, "api_key": "******"}
    assert chat.step_arguments(1) == {"history": ["why?"], "count": 100_000}  # the list has grown since
    assert chat.step_arguments(9) == {"reason": {"why": "!" * 300}}
    assert chat.step_result(5) == "a" * 600_000
    assert chat.step_result(8) == "approved"
    printed = cluster.cli("job", "results", chat.id, "--step", "3", "--arguments", check=True)
    assert json.loads(printed.stdout) == {"history": ["thanks"], "count": 1}
    assert printed.stderr.endswith("may differ from what was sent: history\n")
    assert (
        json.loads(cluster.cli("job", "results", chat.id, "--step", "2", "--json", check=True).stdout)["value"] == ""
    )
    answer = with_role(cluster, "caller")("GET", f"jobs/{chat.id}/steps/5/result")
    assert answer == {"ready": True, "value": "a" * 600_000, "unchecked": [], "waiting": ""}

    assert (cluster.directory / "asked").read_text() == "xx"
    assert readers(cluster) == []
    with pytest.raises(FailedPrecondition, match="has no result: ValueError"):
        chat.step_result(9)
    with pytest.raises(NotFound, match="has not recorded a step 99"):
        chat.step_arguments(99)


def test_a_secret_of_one_step_is_masked_and_hidden_values_stay_hidden(cluster: Cluster, chat: tiflow.Job):
    assert chat.step_result(6, pickles=False)["words"][1] == "it is [secret default/db]"

    for part in ("result", "arguments"):
        status, answer = Http.of(cluster).send("GET", f"jobs/{chat.id}/steps/7/{part}")
        assert (status, "show_values=False" in answer["message"]) == (409, True)
    assert chat.step_result(7) == "hidden"  # like `Job.result`


def test_a_viewer_gets_only_plain_results_and_starts_no_work(cluster: Cluster, chat: tiflow.Job):
    viewer, client = with_role(cluster, "viewer"), cluster.client()

    assert viewer("GET", f"jobs/{chat.id}/steps/4/result")["value"] == "a" * 60_000
    for path in ("1/result", "5/result", "8/result", "4/arguments"):
        assert viewer.send("GET", f"jobs/{chat.id}/steps/{path}?wait=0s")[0] == 403, path
    with pytest.raises(PermissionDenied, match="arguments"):
        cluster.client(token=viewer.token).job(chat.id).step_arguments(4)
    assert readers(cluster) == []

    client.projects.set("other")
    stranger = with_role(cluster, "caller", projects=["other"])
    assert stranger.send("GET", f"jobs/default:{chat.id}/steps/4/result")[0] == 403


def test_a_project_converts_few_values_at_once_and_nobody_reads_them_as_results(cluster: Cluster, chat: tiflow.Job):
    client, admin, viewer = cluster.client(), Http.of(cluster), with_role(cluster, "viewer")
    (executor,) = admin("GET", "executors")["executors"]
    admin("POST", f"executors/{executor['name']}/drain")
    try:
        with ThreadPoolExecutor(8) as pool:
            requests = [GetStepValue(chat.id, number, True) for number in (1, 2, 3, 4, 5, 6)]
            eventually(lambda: list(pool.map(client.services.masters.call, requests)) and len(readers(cluster)) >= 4)
            answers = list(pool.map(client.services.masters.call, requests))
        assert sum("at most 4 values at a time" in one.waiting for one in answers) == 2
        assert [spec_of(client.job(job.id)).priority for job in readers(cluster)] == [50] * READERS_MAX
    finally:
        admin("POST", f"executors/{executor['name']}/undrain")

    for reader in readers(cluster):
        assert client.job(reader.id).wait().state == "succeeded"
        status, answer = viewer.send("GET", f"jobs/{reader.id}/results")
        assert (status, "tiflow job results --step" in answer["message"]) == (403, True)
        assert failure_of(replace(reader, state="failed")) is None  # it would need nobody's attention
    archive(cluster, client, READERS_MAX)
    assert "reason" in chat.step_arguments(9)  # it takes the id of a value that nobody has fetched
    for reader in readers(cluster):
        client.job(reader.id).delete()


def test_a_replay_reaches_the_cleanup_of_a_canceled_run(cluster: Cluster):
    job = cluster.client().function("bot/cleans_up").start()
    eventually(lambda: steps_of(job).steps)
    job.cancel()
    job.wait()

    (cleanup,) = [step for step in steps_of(job).steps if step.name == "plain"]
    assert job.step_arguments(cleanup.number) == {"size": 3}


def test_a_result_needs_no_replay_and_a_replay_that_differs_is_explained(cluster: Cluster):
    @dataclasses.dataclass
    class Point:
        x: int

    @tiflow.task
    def locate(attempt):
        return Point(7)

    @tiflow.workflow
    def careless():
        locate(tiflow.current().fence)

    job = start_workflow(cluster.client(), careless, (), {})
    job.result()

    assert job.step_result(1, pickles=False) == {"$type": "Point", "x": 7}
    with pytest.raises(FailedPrecondition, match="arguments of step 1 cannot be shown: step 1 was call locate"):
        job.step_arguments(1)


def test_a_result_that_cannot_be_loaded_is_explained(cluster: Cluster):
    class Fatal:
        def __reduce__(self):
            return int, ("no number",)

    @tiflow.workflow
    def unread():
        tiflow.task(lambda: Fatal()).submit()

    client = cluster.client()
    job = start_workflow(client, unread, (), {})
    job.result()
    with pytest.raises(FailedPrecondition, match="result of step 1 cannot be shown: ValueError"):
        job.step_result(1, pickles=False)
