"""Applications that their operators only install, and cannot change."""

import shutil
import signal
import sysconfig
import venv
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from celery import Celery, group

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually
from tiflow.celery import sending
from tiflow.celery.broker import broker_for
from tiflow.client.apps import import_check
from tiflow.errors import FailedPrecondition, InvalidArgument, PermissionDenied
from tiflow.python.pickling.versions import PYTHON
from tiflow.rpc.api.blobs import FindBlobs

pytestmark = pytest.mark.tier(2)

LONG_S = 60
LONG_NAME = "mayan.apps.documents.tasks.document_file_tasks.task_document_file_page_count_update"
TABLES = f"""
import os, time
from pathlib import Path
from celery import Celery

app = Celery("tables")

@app.task(name="webhook")
def webhook(rows): return len(rows)

@app.task(name="crashes")
def crashes(rows): os._exit(1)

@app.task(name={LONG_NAME!r})
def export(path):
    while not Path(path).exists():
        time.sleep(0.05)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, 1, 2) as cluster:
        yield cluster


@pytest.fixture
def sender(cluster: Cluster, request) -> Iterator[Celery]:
    token = cluster.client().tokens.create(request.node.name[:60], "caller")
    url = f"tiflow://:{token}@tables?masters={cluster.master_addrs}"
    yield Celery(broker=url, set_as_current=False, fixups=[])
    broker_for(url).client.close()
    broker_for.cache_clear()


def write_tables(root: Path, more: str = "", settings: str = "") -> Path:
    (root / "tables.py").write_text(TABLES + more)
    (root / "pyproject.toml").write_text(f'[tool.tiflow]\napp = "tables"\ncelery = "tables:app"\n{settings}')
    return root


def job_of(client: tiflow.Client, result) -> tiflow.Job:
    return client.job(client.jobs(labels={"celery-id": result.id})[0].id)


def test_a_caller_sends_large_messages_but_no_code_in_them(cluster: Cluster, sender: Celery, tmp_path, monkeypatch):
    client = cluster.client()
    client.apps.deploy(write_tables(tmp_path))
    pasted = [{"notes": "я" * 1_000}] * 3_000
    sent = [sender.send_task("webhook", [rows]) for rows in (pasted, [1] * 250_000)]
    sent += group(sender.signature("webhook", [pasted[:200]]) for _ in range(2)).apply_async().results
    assert [job_of(client, one).result(LONG_S) for one in sent] == ["3000", "250000", "200", "200"]
    crashed = job_of(client, sender.send_task("crashes", [pasted[:200]]))
    crashed.wait(LONG_S)
    assert eventually(lambda: client.jobs(function="tiflow_celery_abort", state="succeeded"), LONG_S)

    custom = [*pasted[:200], {"__type__": "model", "__value__": "code"}]
    with pytest.raises(PermissionDenied, match="registered with kombu"):
        sender.send_task("webhook", [custom])
    with pytest.raises(InvalidArgument, match="at most 64 MiB"):
        sender.send_task("webhook", ["x" * (64 << 20)])
    with pytest.raises(PermissionDenied):
        broker_for(sender.conf.broker_url).client.services.masters.call(FindBlobs("default", ()))
    with pytest.raises(PermissionDenied, match="only data"):
        broker_for(sender.conf.broker_url).client.put(b"x")
    monkeypatch.setattr(sending, "check_body", lambda *_: None)
    assert "registered with kombu" in job_of(client, sender.send_task("webhook", [custom])).wait(LONG_S).error


def test_a_task_of_the_start_up_is_sent_once_but_not_by_a_deploy(cluster: Cluster, sender: Celery, tmp_path: Path):
    client, app = cluster.client(), write_tables(tmp_path, "webhook.delay('at the start')")

    def sent_at_start() -> list:
        return client.jobs(arguments="at the start")

    assert any("sends webhook while it starts" in one for one in client.apps.deploy(app, dry_run=True).warnings)
    client.apps.deploy(app)
    assert not sent_at_start()

    tiflow.gather([job_of(client, sender.send_task("webhook", [[]])) for _ in range(4)], timeout=LONG_S)

    (job,) = sent_at_start()
    assert client.job(job.id).result(LONG_S) == "12"


def test_queues_that_need_more_slots_are_named(cluster: Cluster, sender: Celery, tmp_path: Path):
    client, end = cluster.client(), tmp_path / "end"
    queues = "queues = { export.concurrency = 2, celery.concurrency = 2 }"
    done = client.apps.deploy(write_tables(tmp_path, settings=queues))
    assert "need 4 slots (export: 2, celery: 2), but the executors have 2" in done.warnings[-1]
    exports = [job_of(client, sender.send_task(LONG_NAME, [str(end)], queue="export")) for _ in range(2)]
    eventually(lambda: all(job.info().running for job in exports), LONG_S)

    mail = job_of(client, sender.send_task("webhook", [[]]))

    waiting, status = mail.info().waiting, cluster.cli("status").stdout
    end.touch()
    tiflow.gather([mail, *exports], timeout=LONG_S)
    cause = "tables/…task_document_file_page_count_update holds 2 of 2"
    assert (f"have no free slot ({cause})" in waiting[0], cause in status) == (True, True), (waiting, status)
    assert LONG_NAME in cluster.cli("app", "get", "tables").stdout
    assert client.apps.function(f"tables/{LONG_NAME}").title == LONG_NAME
    assert len(client.jobs(function=f"tables/{LONG_NAME}")) == 2


def install(environment: Path, release: int) -> None:
    """Leave the files that pip would leave."""
    if not environment.exists():
        venv.create(environment, symlinks=True)
    site = next(environment.glob("lib/python*/site-packages"))
    (site / "outer.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    for old in site.glob("edms*"):
        shutil.rmtree(old)
    for name, text in {
        "edms/__init__.py": "",
        "edms/tasks.py": f"import tiflow\n@tiflow.task\ndef release(): return {release}\n" + "#" * release,
        f"edms-{release}.dist-info/METADATA": f"Metadata-Version: 2.1\nName: edms\nVersion: {release}\n",
    }.items():
        (site / name).parent.mkdir(exist_ok=True)
        (site / name).write_text(text)


def test_an_upgrade_with_pip_is_a_new_version_and_a_rollback_does_not_pretend(cluster: Cluster, tmp_path: Path):
    client, app = cluster.client(), tmp_path / "app"
    (app / "settings").mkdir(parents=True)
    (app / "settings/edms.py").touch()

    def deploy(environment: str) -> tiflow.types.Deployment:
        settings = f'app = "edms"\nmodules = ["edms.tasks"]\npackages = "{tmp_path / environment}"'
        (app / "pyproject.toml").write_text(f"[tool.tiflow]\n{settings}")
        return client.apps.deploy(app)

    def release() -> int:
        return client.function("edms/release").start().result(LONG_S)

    install(tmp_path / "env", 1)
    first = deploy("env")
    assert release() == 1
    next(tmp_path.glob("env/lib/*/site-packages/edms")).joinpath("upload.pdf").touch()
    assert deploy("env").version == first.version

    install(tmp_path / "env", 2)
    assert "installed code" in [change.name for change in deploy("env").changes]
    assert release() == 2
    refused = cluster.cli("app", "rollback", "edms")
    assert (refused.returncode, "install the old release again" in refused.stderr) == (5, True), refused.stderr

    install(tmp_path / "env-3", 3)
    deploy("env-3")
    assert release() == 3
    client.apps.rollback("edms")
    assert release() == 2
    install(tmp_path / "env", 1)
    assert (deploy("env").version, release()) == (first.version, 1)


def test_an_upgrade_of_a_library_in_an_existing_environment_is_a_new_version(cluster: Cluster, tmp_path: Path):
    client, code = cluster.client(), "import edms.tasks\n@tiflow.task\ndef release(): return edms.tasks.release()"
    app = write_app(tmp_path / "app", code, app="uses-edms", settings=f'packages = "{tmp_path / "env"}"')

    def deployed_release(release: int) -> int:
        install(tmp_path / "env", release)
        client.apps.deploy(app)
        return tiflow.cached(client.function("uses-edms/release")).start().result(LONG_S)

    assert [deployed_release(1), deployed_release(2)] == [1, 2]
    assert "does not restore the packages" in "".join(client.apps.rollback("uses-edms").warnings)


@pytest.mark.parametrize(
    ("file", "module", "settings"),
    [("src/own.py", "src.own", ""), ("backend/own/tasks.py", "own.tasks", 'env.PYTHONPATH = "backend"')],
)
def test_uploaded_code_does_not_count_as_installed(cluster: Cluster, tmp_path, file, module, settings):
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).write_text("import tiflow\n@tiflow.task\ndef f(): ...")
    (tmp_path / "pyproject.toml").write_text(f'[tool.tiflow]\napp = "own"\nmodules = ["{module}"]\n{settings}')

    assert "installed code" not in [one.name for one in cluster.client().apps.deploy(tmp_path, dry_run=True).changes]


def test_a_deploy_succeeds_if_another_one_has_made_its_version_current(cluster: Cluster, tmp_path: Path, monkeypatch):
    client, app = cluster.client(), write_app(tmp_path, "@tiflow.task\ndef f(): ...", app="raced")
    describe, faster = import_check.describe, []

    def overtaken(*args):
        monkeypatch.undo()
        faster.append(client.apps.deploy(app).version)
        return describe(*args)

    monkeypatch.setattr(import_check, "describe", overtaken)

    assert [client.apps.deploy(app).version] == faster


def test_a_pin_of_another_python_is_refused(cluster: Cluster, tmp_path: Path):
    client, app = cluster.client(), write_app(tmp_path, "@tiflow.task\ndef f(): ...")
    (app / ".python-version").write_text("3.9.1\n")
    with pytest.raises(FailedPrecondition, match=f"pins Python 3.9, but its tasks would run on {PYTHON}"):
        client.apps.deploy(app)

    (app / ".python-version").write_text(PYTHON)
    assert client.apps.deploy(app).version


def test_a_deploy_waits_for_an_executor_that_restarts(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=1)
    client = cluster.client()
    cluster.kill("e1", signal.SIGTERM)
    eventually(lambda: client.admin.executors()[0].state == "gone", LONG_S)
    looks, call = [], client.services.masters.call
    client.services.masters.call = lambda request, **more: (
        looks.append(type(request).__name__) or call(request, **more)
    )

    with ThreadPoolExecutor(1) as threads:
        deploying = threads.submit(client.apps.deploy, write_app(tmp_path, "@tiflow.task\ndef f(): ..."))
        eventually(lambda: looks.count("ListExecutors") > 1 or deploying.done(), LONG_S)
        cluster.restart("e1")

        assert deploying.result(LONG_S).version
