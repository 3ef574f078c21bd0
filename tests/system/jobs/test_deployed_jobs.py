"""Workflows as users deploy, start and inspect them: on the command line, in Python, and through REST."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import tiflow
from tests.support.calls import steps_of
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tiflow.client.workflows.submission import submit
from tiflow.spec.model import INLINE_BYTES_MAX, Command, GroupSpec, JobSpec

VERSIONED = """
import tiflow

@tiflow.task
def word():
    return {word!r}

@tiflow.workflow({options})
def {name}():
    tiflow.signal("go").result()
    return word(), word.submit().result(), {word!r}

if __name__ == "__main__":
    raise SystemExit("this must not run")
"""
SHOP = """
import tiflow

@tiflow.task
def charge(amount):
    print("charging")
    return amount * 2

@tiflow.task
def check():
    print("checking")
    raise ValueError("no stock")

@tiflow.workflow
def mail():
    tiflow.signal("sent").result(timeout="3d")

@tiflow.workflow
def order(*args, **kwargs):
    charge(2.25)
    check.submit().exception()
    answer = tiflow.signal("approved").result()
    mail.options(id=f"mail-{answer['by']}").submit().result()
    charge([1])
    return args, kwargs

@tiflow.workflow
def echo(*args, **kwargs):
    return args, kwargs

@tiflow.workflow
def stuck():
    charge.options(gpu=1)(1)
"""
CHECKOUT = {
    "data.txt": "beside the module",
    "parts/__init__.py": "",
    "parts/text.py": f"TEXT = {os.urandom(20_000).hex()!r}",  # large enough to be a blob, and to be compiled
    "app.py": """
import pathlib, tiflow, traceback
from parts import text

@tiflow.workflow
def from_modules():
    return pathlib.Path(text.__file__).parent.with_name("data.txt").read_text()

@tiflow.workflow(working_dir=".")
def from_directory():
    return len(text.TEXT)

if __name__ == "__main__":
    @tiflow.workflow
    def from_script():
        return traceback.extract_stack()[-1].line, len(text.TEXT)

    tiflow.connect().deploy(from_script)
""",
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    patch = "from tiflow.master.api import overview; overview.LONG_WAIT_MS, overview.JOBS_MAX = -1, 1"
    with Cluster(masters=1, executors=1, slots=4, patches={"m1": patch}) as cluster:
        (cluster.directory / "shop.py").write_text(SHOP)
        cluster.cli("deploy", "shop.py", check=True)
        yield cluster


def wait_until_suspended(job: tiflow.Job[Any], at: str) -> None:
    eventually(lambda: any(at in reason for reason in job.info().waiting))


@pytest.mark.parametrize("name", ["modules", "directory"])
def test_a_waiting_job_keeps_its_code_and_a_new_one_gets_the_new_code(cluster: Cluster, name: str):
    client, directory = cluster.client(), cluster.directory / name
    file, options = directory / "app.py", f"working_dir={str(directory)!r}" * (name == "directory")
    directory.mkdir()

    def deploy(word: str, *more: str) -> str:
        file.write_text(VERSIONED.format(word=word, name=name, options=options))
        return cluster.cli("deploy", str(file), *more, check=True).stdout

    (first,) = json.loads(deploy("old", "--json"))
    old = client.function(name).start()
    wait_until_suspended(old, "signal go")
    assert f"version {first['version']} (unchanged); on request" in deploy("old")
    assert re.search(rf"\(replaces {first['version']}\).*1 job still runs an older version", deploy("new"))
    file.unlink()
    directory.rmdir()
    new = client.function(name).start()
    for job in (old, new):
        job.signal("go")

    assert (old.result(), new.result()) == (("old",) * 3, ("new",) * 3)
    versions = [job.labels["version"] for job in client.jobs(labels={"function": name})]
    assert versions == [client.schedules.get(name).version, first["version"]]


@pytest.mark.tier(2)
def test_another_checkout_of_the_same_files_has_the_same_code_and_version(cluster: Cluster):
    client, names = cluster.client(), ("from_modules", "from_directory", "from_script")

    def deploy(checkout: str, files: list[str], mode: int) -> tuple[list[str], set[str]]:
        root = cluster.directory / checkout
        for name in files:
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(CHECKOUT[name])
            (root / name).chmod(mode)
            os.utime(root / name, (mode, mode))
        for program in (["-m", "tiflow", "deploy"], []):
            env = os.environ | cluster.client_environment()
            subprocess.run([sys.executable, *program, str(root / "app.py")], cwd=root, env=env, check=True)
        blobs = {path.name for path in cluster.directory.glob("*/**/blobs/**/" + "?" * 64)}
        return [client.schedules.get(name).version for name in names], blobs

    versions, blobs = deploy("one", list(CHECKOUT), 0o644)
    other_versions, other_blobs = deploy("deeper/two", list(CHECKOUT)[::-1], 0o600)
    assert other_versions == versions
    assert set() < other_blobs <= blobs
    modules, directory, (line, size) = (client.function(name).start().result() for name in names)
    assert (modules, directory, size) == ("beside the module", 40_000, 40_000)
    assert line.startswith("return traceback")


@pytest.mark.tier(2)
def test_the_version_of_a_script_with_a_class_changes_only_with_its_code(cluster: Cluster):
    def version(price: int) -> bytes:
        script = (
            f"import tiflow\nclass Book: price = {price}\ndef sell(): return Book.price\n"
            "print(tiflow.connect().deploy(tiflow.workflow(sell), dry_run=True).version)"
        )
        return subprocess.check_output([sys.executable, "-c", script], env=os.environ | cluster.client_environment())

    assert version(1) == version(1) != version(2)


def test_a_deployment_replaces_the_times_but_not_a_pause(cluster: Cluster):
    client = cluster.client()

    @tiflow.workflow
    def tick(word: str = "tock") -> str:
        return word

    assert len(client.deploy(tick.options(cron="@daily"), dry_run=True).schedule.times_ms) == 5
    assert client.deploy(tick.options(cron="* * * * * *", overlap="allow")).previous == ""
    assert client.job(eventually(lambda: client.schedules.get("tick").runs)[0].id).result() == "tock"
    client.schedules.pause("tick")
    schedule = client.deploy(tick).schedule
    assert (schedule.paused, schedule.cron, schedule.overlap) == (True, "", "skip")
    assert client.schedules.resume("tick").next_at_ms is None
    assert client.deploy(tick.options(cron="@daily")).schedule.next_at_ms
    assert client.function("tick").start(large := "x" * 200_000).result() == large
    edge = "x" * (INLINE_BYTES_MAX - 25)  # its pickle fits into a spec, but not together with the keys of the item
    assert submit(client, tick.options(), (edge,), {}).result() == edge


@pytest.mark.parametrize(
    ("file", "code", "message"),
    [
        ("my-jobs.py", "", "'my-jobs' is not a module name"),
        ("queue.py", "", "another module named queue"),
        ("empty.py", "from shop import order", "empty.py: has no workflows"),
        ("broken.py", "import missing", "broken.py:2: cannot be imported: ModuleNotFoundError"),
        ("eager.py", "from shop import echo\ntiflow.connect(); echo.start()", "move the submission below"),
        (
            "daily.py",
            "@tiflow.workflow\ndef fine(): ...\n@tiflow.workflow(cron='@daily')\ndef f(x): ...",
            "argument: 'x'",
        ),
    ],
)
def test_a_file_with_a_mistake_deploys_nothing(cluster: Cluster, file: str, code: str, message: str):
    path, before = cluster.directory / file, len(cluster.client().schedules.list())
    path.write_text(f"import tiflow\n{code}")
    done = cluster.cli("deploy", file)
    path.unlink()

    assert (done.returncode, message in done.stderr) == (2, True), done.stderr
    assert len(cluster.client().schedules.list()) == before


def test_schedules_of_job_files_are_left_alone(cluster: Cluster):
    client, spec = cluster.client(), JobSpec("", (GroupSpec("g", Command(("true",))),))
    client.schedules.create("backup", spec, "@daily")

    def backup() -> None: ...

    with pytest.raises(tiflow.errors.AlreadyExists, match="is not a deployed job"):
        client.deploy(tiflow.workflow(backup))
    with pytest.raises(tiflow.errors.FailedPrecondition, match="schedule trigger"):
        client.function("backup").start()


def test_arguments_are_json_or_strings(cluster: Cluster):
    done = cluster.cli("job", "run", "echo", "--", "-1", "a b", '"2"', "x/?y=1", 'k={"a": [null]}', "e=")

    assert json.loads(done.stdout) == [[-1, "a b", "2", "x/?y=1"], {"k": {"a": [None]}, "e": ""}]
    assert "is not valid JSON" in cluster.cli("job", "run", "-d", "echo", "{a: 1}").stderr


def test_a_sleep_is_no_waiting_time_in_the_metrics(cluster: Cluster):
    def waited_s() -> float:
        page = Http.of(cluster)("GET", "/metrics").decode()
        return sum(map(float, re.findall(r"tiflow_task_wait_seconds_sum\S* (\S+)", page)))

    @tiflow.workflow
    def nap() -> None:
        tiflow.sleep(1)

    client, before_s = cluster.client(), waited_s()
    job = client.function(client.deploy(nap).name).start()
    job.result()
    info = client.job(job.id).wait()

    awake_ms = info.ended_at_ms - info.submitted_at_ms - 1_000
    assert round((waited_s() - before_s) * 1_000) <= awake_ms


def test_a_waiting_job_is_healthy_and_shows_its_steps_and_all_its_output(cluster: Cluster):
    client, http = cluster.client(), Http.of(cluster)
    start = {"args": ["book"], "kwargs": {"express": True}}
    (id,) = {http("POST", "schedules/order/start", start, idempotency_key="one")["id"] for _ in range(2)}
    job = client.job(id)
    with ThreadPoolExecutor() as threads:
        followed = threads.submit(cluster.cli, "job", "logs", id, "-f")
        wait_until_suspended(job, "signal approved")
        overview = client.admin.overview()
        assert (overview.tasks_waiting, overview.problems, job.info().error) == (0, (), "")
        stuck = client.function("stuck").start()  # it is younger, and the overview looks at only one job
        eventually(lambda: any("gpu=1" in one.reason for one in client.admin.overview().problems))
        stuck.cancel()
        for _ in range(2):
            http("POST", f"jobs/{id}/signal", {"name": "later"}, idempotency_key="one")
        cluster.cli("job", "signal", id, "approved", '{"by": "ada"}', check=True)
        wait_until_suspended(job, "job mail-ada")

        assert [(one.kind, one.name, one.state, one.preview, one.error) for one in steps_of(job).steps] == [
            ("call", "charge", "succeeded", "4.5", ""),
            ("call", "check", "failed", "", "ValueError: no stock"),
            ("signal", "approved", "succeeded", '{"by":"ada"}', ""),
            ("job", "mail", "running", "", ""),
        ]
        assert http.all(f"jobs/{id}/steps?page_size=3", "steps", "number") == ["1", "2", "3", "4"]
        assert cluster.cli("job", "get", id).stdout.endswith("signals not taken yet: later (1)\n")
        wait_until_suspended(client.job("mail-ada"), "signal sent")
        shown = cluster.cli("job", "get", "mail-ada").stdout
        assert re.search(rf"parent: +{id}\n.*signal +sent +waiting .*timeout +waiting .*ends in", shown, re.DOTALL)
        client.job("mail-ada").signal("sent")
        assert job.wait().state == "succeeded"

    output = "charging\n[check-2/0] checking\ncharging\n"
    assert followed.result().stdout == cluster.cli("job", "logs", id).stdout == output
    (line,) = http("GET", f"jobs/{id}/results").splitlines()
    assert json.loads(line)["value"] == [["book"], {"express": True}]
    assert [step.state for step in steps_of(stuck).steps] == ["canceled"]
