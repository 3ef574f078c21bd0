"""The options `delay` and `unique`, and queues of calls, on a cluster."""

import operator
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import tiflow
from tests.support.apps import write_app
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tiflow.errors import InvalidArgument

pytestmark = pytest.mark.tier(2)


def test_a_task_and_a_workflow_start_after_their_delay(client: tiflow.Client):
    @tiflow.workflow(delay=0.5)
    def answer() -> int:
        return 42

    jobs = [tiflow.task(operator.neg).options(delay="500ms").start(1), answer.start()]

    assert tiflow.gather(jobs, timeout=60) == [-1, 42]
    for info in (job.info() for job in jobs):
        assert info.started_at_ms >= info.start_at_ms == info.submitted_at_ms + 500


def test_a_delayed_job_says_when_it_starts_is_joined_and_can_be_canceled(
    client: tiflow.Client, cluster: Cluster, tmp_path: Path
):
    at = datetime.now(UTC).replace(microsecond=0) + timedelta(days=40)
    file = tmp_path / "job.toml"
    file.write_text(f'argv = ["true"]\nunique = "report"\ndelay = {at.isoformat()}\n')
    job = client.start(file)

    assert job.info().start_at_ms == at.timestamp() * 1_000
    assert start_command(client, ["true"], unique="report").id == job.id
    assert start_command(client, ["echo"], unique="report").is_new
    assert "starts in 39d23h" in cluster.cli("job", "get", job.id).stdout
    assert "starts in 39d23h" in cluster.cli("job", "list").stdout

    job.cancel()
    assert job.wait(timeout=60).state == "canceled"
    again = start_command(client, ["true"], unique="report")
    assert again.id != job.id
    assert again.wait(timeout=60).state == "succeeded"


def test_a_time_without_a_zone_is_refused(client: tiflow.Client):
    with pytest.raises(InvalidArgument, match='delay = "2030-05-01T00:00:00": has no time zone'):
        start_command(client, ["true"], delay=datetime.fromisoformat("2030-05-01"))


@pytest.mark.tier(3)
def test_more_calls_than_the_planner_sees_all_run(client: tiflow.Client):
    negate = tiflow.task(operator.neg).options(delay=datetime.now(UTC) + timedelta(seconds=2))

    jobs = [negate.start(number) for number in range(250)]

    assert tiflow.gather(jobs, timeout=120) == [-number for number in range(250)]


@tiflow.task
def hold(directory: str, name: str, starts: str = "") -> str:
    """Run until the test creates the file "go"."""
    if starts:
        assert hold.options(unique=directory).start(directory, starts).is_new
    Path(directory, name).touch()
    while not Path(directory, "go").exists():
        time.sleep(0.01)
    return name


def test_a_job_waits_behind_a_running_job_which_cannot_be_withdrawn(
    client: tiflow.Client, cluster: Cluster, tmp_path: Path
):
    keyed, directory = hold.options(unique=str(tmp_path)), str(tmp_path)
    first = keyed.start(directory, "first", starts="second")
    eventually((tmp_path / "first").exists)
    second = keyed.options(if_exists="queue").start(directory, "dropped")
    assert (first.is_new, second.is_new, second == first) == (True, False, False)
    assert second.info().waiting == (f"it waits for job {first.id}, which has the same unique key",)

    assert second.cancel(running=False).state == "canceled"
    cluster.cli("job", "cancel", first.id, "--no-running")
    third = keyed.options(if_exists="queue").start(directory, "third")
    (tmp_path / "go").touch()
    assert tiflow.gather([first, third], timeout=60) == ["first", "third"]
    assert not (tmp_path / "second").exists()


SYNC = """
@tiflow.task(unique="sync-{user}-{full}", if_exists="join", delay="1h")
def sync(user, full=False): ...

@tiflow.workflow
def indirectly(user):
    return sync.start(user=user).id
"""
SCRIPT = f"""
import sys, tiflow
{SYNC}
def main(**options):
    with tiflow.connect(sys.argv[1]):
        print(sync.start("cy").id, indirectly.options(**options).start("cy").result(), sync.start("dan").id)

if __name__ == "__main__":
    main()
"""


def test_each_way_to_start_a_deployed_function_fills_in_its_key(
    client: tiflow.Client, cluster: Cluster, tmp_path: Path
):
    client.apps.deploy(write_app(tmp_path, SYNC, app="keys"))
    sync = client.function("keys/sync")
    jobs = [sync.start("ada"), sync.start("bob", True), sync.options(unique="{user}").start("ada")]

    assert [job.info().unique for job in jobs] == ["sync-ada-0", "sync-bob-1", "{user}"]
    assert sync.start(full=False, user="ada").id == jobs[0].id
    assert client.function("keys/indirectly").start("ada").result(timeout=60) == jobs[0].id
    assert Http.of(cluster)("POST", "apps/keys/functions/sync/start", {"args": ["bob", True]})["id"] == jobs[1].id
    assert jobs[1].id in cluster.cli("job", "run", "--detach", "keys/sync", "bob", "true").stdout
    for job in jobs:
        job.cancel()


def test_a_script_joins_the_jobs_of_its_earlier_run_but_not_those_of_another_script(
    client: tiflow.Client, cluster: Cluster, tmp_path: Path
):
    def run(name: str, text: str = SCRIPT) -> list[str]:
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        command = [sys.executable, path, cluster.master_addrs]
        return subprocess.check_output(command, text=True, cwd=path.parent).split()

    first, other = run("billing/main.py"), run("reports/main.py")
    again = run("billing/web.py", "import main; main.main(working_dir='.')")

    assert first[0] == first[1] != first[2]
    assert again == first
    assert set(other).isdisjoint(first)
    for id in {*first, *other}:
        client.job(id).cancel()


ADDRESSES = """
@tiflow.task(unique="save-{user}", delay="1h")
def save(user, address): ...

@tiflow.workflow
def indirectly():
    starts = [(save, "old"), (save, "new"), (save, "new"), (save.options(if_exists="join"), "other")]
    return [one.start("step", address).id for one, address in starts]
"""


@pytest.mark.parametrize("way", ["script", "map", "command", "job file", "rest job", "deployed", "rest", "workflow"])
def test_newer_arguments_get_their_own_job(client: tiflow.Client, cluster: Cluster, tmp_path: Path, way: str):
    if way in ("deployed", "rest", "workflow"):
        client.apps.deploy(write_app(tmp_path, ADDRESSES, app="addresses"))

    def start(address: str, **options: str) -> str:
        keyed = {"unique": str(tmp_path), "delay": "1h", **options}
        match way:
            case "script":
                return tiflow.task(repr).options(**keyed).start({address}).id
            case "map":  # its items are uploaded
                return tiflow.task(repr).options(**keyed).start_map([address * 100] * 2_000).id
            case "command":
                return tiflow.command(["echo", "{item}"], **keyed).start(address).id
            case "job file":
                keys = {name.replace("_", "-"): value for name, value in keyed.items()}
                return client.start({"argv": ["echo", "{item}"], "items": [address], **keys}).id
            case "rest job":
                return Http.of(cluster)("POST", "jobs", {"argv": ["echo", "{item}"], "items": [address], **keyed})[
                    "id"
                ]
            case "deployed":
                return client.function("addresses/save").options(**options).start(way, address).id
        body = {"args": [way, address], "options": options}
        return Http.of(cluster)("POST", "apps/addresses/functions/save/start", body)["id"]

    if way == "workflow":
        old, new, *joined = client.function("addresses/indirectly").start().result(timeout=60)
    else:
        old, new, *joined = start("old"), start("new"), start("new"), start("other", if_exists="join")

    assert old != new
    assert joined == [new, new]
    assert "tiflow-joins" not in client.job(new).info().labels
    for id in (old, new):
        client.job(id).cancel()


def test_an_ordered_limit_keeps_its_order_across_retries(client: tiflow.Client, tmp_path: Path):
    @tiflow.task(limit=tiflow.Limit("ledger", key="path", ordered=True), retries=1, backoff=0.2)
    def append(path: str, number: int) -> None:
        if number == 0 and tiflow.current().attempt == 1:
            raise ConnectionError
        with open(path, "a") as file:
            file.write(str(number))

    path = str(tmp_path / "ledger")
    jobs = [append.start_map([path] * 3, range(3)), append.options(priority=90).start(path, 3)]
    tiflow.gather(jobs, timeout=60)
    assert Path(path).read_text() == "0123"
    with pytest.raises(InvalidArgument, match="limit ledger is ordered"):
        append.submit(path, 4).result(timeout=60)
