"""Apps as users deploy, inspect, roll back and delete them."""

import json
import os
import re
import runpy
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import tiflow
from tests.support.apps import commit_all, write_app
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tiflow import Client, testing
from tiflow.client.apps import code as app_code
from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound
from tiflow.spec.model import UNSET_FIELDS
from tiflow.types import Deployment

pytestmark = pytest.mark.tier(2)

WORD = "@tiflow.task\ndef word(): return {!r}\n"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(masters=1, executors=1, slots=4) as cluster:
        yield cluster


def changes(deployment: Deployment) -> list[str]:
    return [f"{one.action} {one.kind} {one.name}" for one in deployment.changes]


def test_an_app_is_deployed_from_a_subfolder_with_its_data_but_not_its_secrets(cluster: Cluster, tmp_path: Path):
    code = """
import os, pathlib
from common.text import TITLE

@tiflow.task
def report():
    files = sorted(str(path) for path in pathlib.Path().rglob("*") if path.is_file() and path.suffix != ".pyc")
    return TITLE, os.environ["MODE"], files
"""
    settings = 'env = { MODE = "fast" }\ninputs = ["model.bin"]'
    versions = []
    for checkout in ("one", "deeper/two"):
        root = write_app(tmp_path / checkout, code, app="folder", module="flows.report", settings=settings)
        files = {"common/text.py": 'TITLE = "sales"', "data.txt": "", ".gitignore": "*.bin\n", "model.bin": "m"}
        private = dict.fromkeys((".env", "db.sqlite3", "app.log", "other.bin", "venv/pyvenv.cfg"), checkout)
        for name, text in (files | private).items():
            (root / name).parent.mkdir(exist_ok=True)
            (root / name).write_text(text)
        (root / f"cache-{len(checkout)}").mkdir()
        done = cluster.cli("deploy", str(root / "flows"), "--json", check=True)
        assert "not deployed: app.log, db.sqlite3" in done.stderr
        versions.append(json.loads(done.stdout))

    first, second = versions
    assert (second["version"], second["previous"], second["changes"]) == (first["version"], first["version"], [])
    title, mode, sent = cluster.client().function("folder/report").start().result()
    assert (title, mode, sent) == ("sales", "fast", sorted([*files, "flows/report.py", "pyproject.toml"]))
    assert Http.of(cluster)("GET", "apps/folder")["version"] == first["version"]


def test_tasks_read_the_ignored_files_and_secrets_once_the_advice_is_followed(cluster: Cluster, tmp_path: Path):
    code = """
import os
try:
    from local_settings import HOST
except ImportError:
    HOST = "localhost"

@tiflow.task
def server(): return HOST, os.environ.get("VARIABLE") == "correct horse"
"""
    client, root = cluster.client(), write_app(tmp_path, code, app="mail")
    (root / ".gitignore").write_text(".env\nlocal_settings.py")
    (root / ".env").write_text("VARIABLE=correct horse")
    (root / "local_settings.py").write_text("HOST = 'smtp'")

    warnings = {cluster.cli("deploy", str(root), *flags, check=True).stderr for flags in (["--dry-run"], [], [])}

    (warning,) = warnings  # the last deploy has found the version unchanged
    assert client.function("mail/server").start().result() == ("localhost", False)
    cluster.cli(*re.findall("`tiflow (.*?)`", warning)[0].split(), input="correct horse", check=True)
    secrets, inputs = re.findall("secrets = {.*?}", warning)[0], re.findall("add (.*?) to the list", warning)[1]
    write_app(root, code, app="mail", settings=f"{secrets}\ninputs = [{inputs}]")
    (root / ".tiflowignore").write_text(re.findall("as in (.*)", warning)[0])
    assert cluster.cli("deploy", str(root), check=True).stderr == ""
    assert client.function("mail/server").start().result() == ("smtp", True)

    # an error that quotes a secret still arrives as plain data
    (root / "tasks.py").write_text("import os\nraise ValueError('no login with ' + os.environ['VARIABLE'])")
    assert "cannot be imported: ValueError: no login" in cluster.cli("deploy", str(root)).stderr


DATABASES = """
import contextlib, sqlite3.dbapi2, tempfile

def execute(database, statement):
    with tempfile.TemporaryDirectory() as scratch:
        connection = sqlite3.dbapi2.connect(database.replace("TMP", scratch), uri=database.startswith("file:"))
        with contextlib.closing(connection), connection:
            return [list(row) for row in connection.execute(statement)]

@tiflow.task
def plain(database, statement): return execute(database, statement)

@tiflow.task(calls_per_worker=2)
def shared(database, statement): return execute(database, statement)

@tiflow.workflow
def in_step(database, statement): return plain(database, statement)

@tiflow.task(outputs=["report.db"])
def export(database, statement): return execute(database, statement)
"""
CREATE = "CREATE TABLE orders (customer)"


def test_a_script_cannot_write_to_a_database_in_the_copy_of_its_directory(cluster: Cluster, tmp_path: Path):
    (tmp_path / "notes.txt").touch()
    order = tiflow.task(lambda: sqlite3.connect("orders.db").close(), working_dir=tmp_path)

    with tiflow.connect(cluster.master_addrs), pytest.raises(sqlite3.OperationalError, match="absolute path"):
        order.start().result()


@pytest.mark.parametrize("fork", ["", "fork = false"])
def test_tasks_cannot_write_to_a_database_in_the_copy_of_their_app(cluster: Cluster, tmp_path: Path, fork: str):
    root = write_app(tmp_path / "app", DATABASES, app="rows", settings=f'inputs = ["rates #1.db"]\n{fork}')
    for name in ("shop.db", "rates #1.db"):
        with closing(sqlite3.connect(root / name)) as database:
            database.executescript("CREATE TABLE rates (rate); INSERT INTO rates VALUES (19)")
    client = cluster.client()
    client.apps.deploy(root)

    def run(function: str, database: str, statement: str = CREATE) -> object:
        return client.function(f"rows/{function}").start(database, statement).result()

    for function in ("plain", "shared", "in_step"):
        for missing in ("shop.db", "file:shop.db?mode=rwc"):
            with pytest.raises(sqlite3.OperationalError, match=r"shop.db was not deployed or sent: .* absolute path"):
                run(function, missing)
        for deployed in ("rates #1.db", "file:rates%20%231.db?mode=rw"):
            assert run(function, deployed, "SELECT * FROM rates") == [[19]]
            with pytest.raises(sqlite3.OperationalError, match=r"(?s)readonly database.* absolute path"):
                run(function, deployed, "INSERT INTO rates VALUES (7)")
    assert run("plain", "rates #1.db", "CREATE TEMP TABLE own AS SELECT * FROM rates") == []
    for allowed in ("", ":memory:", "file::memory:", "file:one?mode=memory", "TMP/scratch.db", f"{tmp_path}/shop.db"):
        assert run("plain", allowed) == []
    assert run("export", "report.db") == []


def test_a_database_of_an_import_stops_a_deploy_but_no_stored_version(cluster: Cluster, tmp_path: Path, monkeypatch):
    root = write_app(tmp_path, f"{DATABASES}execute('cache.db', 'PRAGMA user_version = 1')", app="cached")
    client = cluster.client()
    with pytest.raises(InvalidArgument, match=r"cache\.db was not deployed"):
        client.apps.deploy(root)

    monkeypatch.setattr(app_code, "CURRENT_RULES", UNSET_FIELDS)
    client.apps.deploy(root)
    assert client.function("cached/plain").start("cache.db", CREATE).result() == []


def test_a_real_cluster_names_the_missing_variables_and_skips_breakpoints(cluster: Cluster, tmp_path: Path):
    code = "@tiflow.task\ndef stop():\n    breakpoint()\n    return 1"
    root = write_app(tmp_path, code, app="laptop", settings='env = { GIVEN = "1" }')
    (root / ".env").write_text("GIVEN=2\nexport SMTP_URL=secret\nTIFLOW_APP=laptop")

    assert "variables of .env: SMTP_URL\n" in cluster.cli("deploy", str(root), check=True).stdout
    job = cluster.client().function("laptop/stop").start()
    assert job.result() == 1
    done = cluster.cli("job", "logs", job.id, check=True)
    assert "skipped the breakpoint() in stop" in done.stdout + done.stderr


def test_one_app_goes_to_two_projects_with_their_own_secrets(cluster: Cluster, tmp_path: Path):
    code = "import os\n@tiflow.task\ndef database(): return os.environ['DB'].removeprefix('url-of-')"
    settings = 'secrets = { DB = "db" }\nenvironments.test.project = "staging"'
    client, root = cluster.client(), write_app(tmp_path, code, app="twice", settings=settings)
    client.projects.set("staging")

    assert "is empty" in cluster.cli("deploy", str(root), "--environment=").stderr
    for project, flags in (("default", []), ("staging", ["--environment=test"])):
        client.secrets.put(f"{project}/db", f"url-of-{project}")
        output = cluster.cli("deploy", str(root), *flags, check=True).stdout
        assert output.startswith(f"target: project {project} of the cluster 127.")
        assert client.function(f"{project}:twice/database").start().result() == project

    token = cluster.cli("token", "create", "ci", "--role=submitter", "--project=staging", check=True).stdout
    with Client(cluster.master_addrs, token=token.strip()) as of_staging:
        again = of_staging.apps.deploy(root)
    assert (again.project, again.previous) == ("staging", again.version)


def test_code_that_is_installed_on_the_executors_is_deployed(cluster: Cluster, tmp_path: Path):
    installed = write_app(tmp_path / "installed", WORD.format("installed"))
    root = write_app(tmp_path / "app", "", app="baked", settings=f'env.PYTHONPATH = "{installed}"')
    (root / "tasks.py").unlink()

    cluster.client().apps.deploy(root)

    assert cluster.client().function("baked/word").start().result() == "installed"


def test_a_deploy_warns_about_the_schedules_and_workflows_that_it_may_break(cluster: Cluster, tmp_path: Path):
    code = """
@tiflow.task
def digest(user{0}): ...

@tiflow.workflow
def follow(user{0}):
    if user == 8:
        tiflow.continue_as_new(9, "de")
    tiflow.signal("end").result()
"""
    client = cluster.client()

    def deploy(parameter: str, rest: str = "") -> tuple[str, ...]:
        return client.apps.deploy(write_app(tmp_path, code.format(parameter) + rest, app="news")).warnings

    deploy("", "@tiflow.task(cron='@yearly')\ndef removed(): ...")
    client.schedules.create("weekly-7", "news/digest", "0 8 * * MON", args=[7], paused=True)
    run = client.function("news/follow").start(7)
    eventually(lambda: run.info().state == "waiting")

    assert deploy(", language='en'") == ()
    continued = client.function("news/follow").start(8)  # the arguments of its second round fit the next version
    eventually(lambda: "signal end" in cluster.cli("job", "get", continued.id).stdout)
    of_schedule, of_workflow = deploy(", language")
    assert re.match(r"news/digest.*argument for language.*schedules.*: weekly-7\.", of_schedule)
    assert re.match(r"news/follow.*argument for language; 1 of its unfinished workflows", of_workflow)
    run.signal("end")
    run.result()
    done = client.apps.rollback("news")
    assert done.warnings == ()
    assert client.apps.rollback("news", done.previous).warnings == (of_schedule,)
    client.schedules.delete("weekly-7")
    continued.cancel()


def test_a_renamed_function_loses_its_schedule_and_a_pause_stays(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    code = "@tiflow.task(cron='* * * * * *')\ndef tick(): return {!r}\n@tiflow.workflow(cron='@daily')\ndef {}(): ..."
    client.apps.deploy(write_app(tmp_path, code.format("old", "send"), app="billing"))
    assert client.job(eventually(lambda: client.schedules.get("billing.tick").runs)[0].id).result() == "old"
    client.schedules.pause("billing.tick")
    write_app(tmp_path, code.format("new", "mail"), app="billing", settings='env = { A = "b" }')

    planned = client.apps.deploy(tmp_path, dry_run=True)
    assert client.apps.get("billing").version == planned.previous
    assert client.apps.deploy(tmp_path) == planned

    assert changes(planned) == [
        "add function mail",
        "remove function send",
        "change function tick",
        "add schedule billing.mail",
        "remove schedule billing.send",
        "add setting env",
        "change file pyproject.toml",
        "change file tasks.py",
    ]
    schedules = {one.name: one.paused for one in client.schedules.list() if one.app == "billing"}
    assert schedules == {"billing.mail": False, "billing.tick": True}
    eventually(lambda: all(run.ended_at_ms for run in client.schedules.get("billing.tick").runs))
    assert client.schedules.trigger("billing.tick").result() == "new"
    with pytest.raises(FailedPrecondition, match="belongs to the app billing"):
        client.schedules.delete("billing.mail")


def test_a_deploy_names_the_functions_whose_own_code_has_changed(cluster: Cluster, tmp_path: Path):
    old = "@tiflow.task\ndef report():\n    return '#1'\n@tiflow.task\ndef send():\n    return 1\n"
    new = old.replace("#1", "#2").replace("task\ndef send():", "task()\ndef send():  # é\n\n    # why")
    cluster.client().apps.deploy(write_app(tmp_path, old, app="edited"))

    deployment = cluster.client().apps.deploy(write_app(tmp_path, f"\n\n{new}", app="edited"))

    assert [(one.name, one.detail) for one in deployment.changes] == [("report", "code"), ("tasks.py", "")]


def test_the_history_says_what_each_deploy_changed_after_its_code_is_gone(cluster: Cluster, tmp_path: Path):
    client, http = cluster.client(), Http.of(cluster)
    code = "@tiflow.task(retries={0}, timeout='{0}m', env=dict(PIN='{1}'))\ndef send(): ..."
    settings = 'env = {{ KEY = "hunter{0}" }}\ndefaults = {{ priority = {0} }}'
    root = write_app(tmp_path / "app", code.format(1, 90210), app="past", settings=settings.format(2))
    (root / "old.txt").write_text("")
    first = client.apps.deploy(root)
    commit_all(tmp_path, "Start")
    assert client.apps.deploy(root).version == first.version

    write_app(root, code.format(2, 90211), app="past", settings=settings.format(3))
    (root / "old.txt").rename(root / "new\x1b[2J.txt")
    commit = commit_all(tmp_path, "Retry \x1b[31mmore")
    planned = cluster.cli("deploy", str(root), "--dry-run", check=True).stdout
    second = client.apps.deploy(root).version
    lines = f"""
  commit {commit[:7]} Retry \\u001b[31mmore
  change function send: env, priority 2 -> 3, retries 1 -> 2, timeout 1m -> 2m
  change setting env: KEY
  add file new\\u001b[2J.txt
  remove file old.txt
  change file pyproject.toml
  change file tasks.py
"""
    assert lines in planned
    assert cluster.cli("app", "get", "past", check=True).stdout.endswith(f"compared with {first.version}{lines}")

    for number in range(200):
        (root / f"page-{number}.html").write_text("")
    third = client.apps.deploy(root).version
    assert len(client.apps.get("past").comparison.changes) == 200
    assert len(client.apps.get("past", against=first.version).comparison.changes) == 206
    assert "and 180 more" in cluster.cli("app", "get", "past", check=True).stdout
    client.apps.rollback("past", second)
    app = client.apps.get("past", deploy=2)
    history = [(one.version, one.is_rollback, one.commit and one.commit.dirty) for one in app.deploys]
    assert history == [
        (second, True, False),
        (third, False, True),
        (second, False, False),
        (first.version, False, None),
    ]
    assert app.comparison.against == first.version

    # Another user's deploys push these versions out.
    tokens = {role: http("POST", "tokens", {"name": role, "role": role})["token"] for role in ("viewer", "submitter")}
    with cluster.client(token=tokens["submitter"]) as other:
        for number in range(11):
            (root / "count.txt").write_text(str(number))
            other.apps.deploy(root)
    eventually(lambda: cluster.cli("app", "get", "past", "--against", second).returncode)
    assert lines in cluster.cli("app", "get", "past", "--deploy", "2", check=True).stdout
    seen = Http(http.address, token=tokens["viewer"])("GET", f"apps/past?version={third}")
    assert 0 < seen["comparison"]["omitted"] == 200 - len(seen["comparison"]["changes"])
    assert seen["deploys"][0]["by"] == "submitter" != seen["deploys"][-1]["by"]
    with pytest.raises(NotFound, match="no deploy of version abc"):
        client.apps.get("past", version="abc")


def test_a_removed_hook_stops_firing(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    code = "@tiflow.workflow\ndef publish(): return 'published'\n@tiflow.workflow({})\ndef build(): ..."
    client.apps.deploy(write_app(tmp_path, code.format("on_success=publish"), app="hooks"))
    build = client.function("hooks/build").start()
    follow_up = eventually(lambda: build.info().follow_up)
    assert client.job(follow_up.id).result() == "published"

    deployment = client.apps.deploy(write_app(tmp_path, code.format(""), app="hooks"))

    assert [change.detail for change in deployment.changes if change.kind == "function"] == ["on_success"]
    build = client.function("hooks/build").start()
    assert build.wait().state == "succeeded"
    assert build.info().follow_up is None


def test_limits_follow_the_code_and_stay_paused(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    code = (
        "@tiflow.task(concurrency=1, limit=tiflow.Limit('mail', concurrency={}, key='to'))\ndef send(to): return to"
    )
    first = client.apps.deploy(write_app(tmp_path, code.format(2), app="post"))
    assert {"add limit mail", "add limit post/send"} < set(changes(first))
    assert client.function("post/send").start("ada").result() == "ada"
    client.limits.set("mail", paused=True)

    assert "change limit mail" in changes(client.apps.deploy(write_app(tmp_path, code.format(3), app="post")))

    (limit,) = (one for one in client.limits.list() if one.name == "mail")
    assert (limit.concurrency, limit.paused) == (3, True)


@pytest.mark.parametrize(
    ("code", "settings", "message"),
    [
        ("x = 1\nimport missing", "", 'tasks.py", line 3'),
        ("def start(): raise ValueError('no database')", 'setup = "tasks:start"', "ValueError: no database"),
        ("def start(): raise ValueError('x' * 100_000)", 'setup = "tasks:start"', 'tasks.py", line 2, in start'),
        ("import os; os._exit(3)", "", "was not deployed"),
        ("", "", "defines no task or workflow"),
        ("@tiflow.task(cron='@daily')\ndef f(x): ...", "", "the parameter x has no default"),
        ("@tiflow.task(cron='61 * * * *')\ndef f(): ...", "", "cron"),
        ("f = tiflow.task(lambda: 1)", "", "cannot import it by this name"),
        (WORD.format("eager") + "word.start()", "", "was not deployed"),
        (WORD.format("new"), 'selectors = ["gpu"]', "no executor matches"),
        (WORD.format("new"), 'module = "x"', "did you mean modules?"),
        ("@tiflow.task(backoff=1)\ndef f(): ...", "", "backoff: has no effect without retries"),
        ("@tiflow.task\ndef hook(a, b): ...\n@tiflow.task(on_failure=hook)\ndef f(): ...", "", "hook needs a, b"),
        (WORD.format("new"), "defaults = { timeout = 'soon' }", "defaults.timeout"),
        (WORD.format("new"), "defaults = { unique = 'x' }", "defaults.unique: does not apply to all tasks"),
    ],
)
def test_a_broken_version_does_not_become_current(
    cluster: Cluster, tmp_path: Path, code: str, settings: str, message: str
):
    client = cluster.client()
    good = client.apps.deploy(write_app(tmp_path, WORD.format("good"), app="broken")).version
    write_app(tmp_path, code, app="broken", settings=settings)

    with pytest.raises((InvalidArgument, FailedPrecondition)) as refusal:
        client.apps.deploy(tmp_path)

    assert message in "\n".join([str(refusal.value), *getattr(refusal.value, "__notes__", ())])
    assert client.apps.get("broken").version == good


def test_the_command_line_shows_a_failed_call_and_a_misspelled_limit(cluster: Cluster, tmp_path: Path):
    code = "@tiflow.task(concurrency=1)\ndef fail(): raise ValueError('row 17')"
    version = cluster.client().apps.deploy(write_app(tmp_path, code, app="rows")).version

    assert cluster.cli("job", "run", "rows/fail", "--id", "row").stderr.count("ValueError") == 1
    shown = cluster.cli("job", "get", "row").stdout
    assert version in shown
    assert "ValueError: row 17" in shown
    assert "example: task" not in shown
    assert "no code declares" in cluster.cli("limit", "set", "rows/fial", "--rate", "1/s").stderr
    assert not cluster.cli("limit", "set", "rows/fail", "--rate", "1/s").stderr


def test_rollback_and_delete(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    old, new = (client.apps.deploy(write_app(tmp_path, WORD.format(word), app="back")).version for word in "ab")

    assert f"version {old} (replaces {new})" in cluster.cli("app", "rollback", "back", check=True).stdout
    assert client.function("back/word").start().result() == "a"
    waiting = client.function("back/word").options(delay="1h").start()
    renamed = write_app(tmp_path, WORD.format("c").replace("word", "term"), app="back")
    for dry_run in (True, False):
        with pytest.raises(FailedPrecondition, match=r"fail 1 of the app's waiting calls: back/word: .* --force"):
            client.apps.deploy(renamed, dry_run=dry_run)
    assert client.apps.get("back").version == old
    warning = cluster.cli("deploy", str(renamed), "--force", check=True).stderr
    assert "warning: back/word: the app back has no such function; 1 of its waiting calls will fail" in warning
    edited = write_app(tmp_path, WORD.format("d").replace("word", "term"), app="back")
    assert client.apps.deploy(edited, dry_run=True).warnings, "a call that fails anyway blocks no later deploy"
    assert client.apps.rollback("back").warnings == ()
    with pytest.raises(FailedPrecondition, match="unfinished calls"):
        client.apps.delete("back")
    client.apps.delete("back", force=True)

    waiting.cancel()
    with pytest.raises(NotFound):
        client.apps.get("back")


def test_tiflow_dev_redeploys_and_survives_a_broken_edit(tmp_path: Path):
    root, log = write_app(tmp_path / "app", WORD.format("a")), tmp_path / "output"
    (root / ".gitignore").write_text("*.mo")
    (root / "shop.mo").touch()
    env = {name: value for name, value in os.environ.items() if not name.startswith(("TIFLOW_", "XDG_"))}
    argv = [sys.executable, "-m", "tiflow", "dev", "--temporary", "--masters=1", "--executors=1", "--port-base=0"]
    with (
        TemporaryDirectory() as home,  # with --production, all users can change tmp_path, so it cannot hold tokens
        log.open("w") as output,
        subprocess.Popen(argv, cwd=root, env=env | {"HOME": home}, stdout=output, stderr=output) as dev,
    ):
        try:
            eventually(lambda: "(new)" in log.read_text(), within_s=120)
            (root / "export.csv").write_text("written by the app")
            write_app(root, "import missing")
            eventually(lambda: "was not deployed" in log.read_text(), within_s=120)
            write_app(root, WORD.format("b"))
            eventually(lambda: "(replaces " in log.read_text(), within_s=120)
        finally:
            dev.terminate()
            print(log.read_text())  # pytest shows it after a failure

    assert log.read_text().count("app shop: version") == 2
    assert log.read_text().count("TIFLOW_APP=shop") == 1
    assert "line 2, in <module>" in log.read_text()
    assert "are not deployed: shop.mo" in log.read_text()


def test_a_deploy_without_an_executor_says_so(tmp_path: Path):
    with Cluster(masters=1, executors=0) as cluster:
        done = cluster.cli("deploy", str(write_app(tmp_path, WORD.format("a"))))

        assert "no executor is running" in done.stderr
        assert cluster.client().apps.list() == []


def test_a_file_of_packages_is_a_part_of_the_version_but_its_path_is_not(cluster: Cluster, tmp_path: Path):
    client, deployments = cluster.client(), []
    for checkout in ("one", "two"):
        root = write_app(
            tmp_path / checkout, WORD.format("a"), app="packed", settings='packages = "requirements.txt"'
        )
        (root / "requirements.txt").write_text("# nothing\n")
        deployments.append(client.apps.deploy(root))

    assert "add setting packages" in changes(deployments[0])
    assert deployments[1].version == deployments[1].previous
    assert client.function("packed/word").start().result() == "a"


NIGHTLY = """
import datetime

@tiflow.task
def extract(day):
    with open({log!r}, "a") as log:
        print(day, file=log)

@tiflow.task
def transform(at: datetime.datetime = tiflow.SCHEDULED):
    assert at == tiflow.current().scheduled_at
    assert at.day != {bad_day}
    return f"{{at.isoformat()}} {{at.tzinfo}}"

@tiflow.workflow(cron="30 0 * * *", timezone="Europe/Berlin", overlap="allow")
def nightly(day: datetime.date = tiflow.SCHEDULED):
    extract(day)
    return [str(day), transform.submit().result()]
"""


def test_a_day_of_a_backfill_fails_and_is_retried_with_a_fix(cluster: Cluster, tmp_path: Path):
    client, log = cluster.client(), tmp_path / "extracted"
    client.apps.deploy(write_app(tmp_path / "app", NIGHTLY.format(log=str(log), bad_day=12), app="etl"))
    client.schedules.pause("etl.nightly")
    words = "backfill", "etl/nightly", "--from", "2025-10-01", "--to", "2025-10-30"

    done = cluster.cli(*words, "--concurrency", "2")
    assert (done.returncode, done.stdout) == (1, "2025-10-12 00:30:00 CEST: failed\n29 of 30 runs succeeded\n")
    (failed,) = (run.id for run in client.schedules.get("etl.nightly").runs if run.state == "failed")
    client.apps.deploy(write_app(tmp_path / "app", NIGHTLY.format(log=str(log), bad_day=0), app="etl"))
    assert [job.arguments for job in client.jobs(function="etl/nightly", state="failed")] == ["day=2025-10-12"]
    assert "scheduled for: 2025-10-12T00:30:00+02:00" in cluster.cli("job", "get", failed).stdout
    cluster.cli("job", "retry", failed, check=True)

    assert client.job(failed).result() == ["2025-10-12", "2025-10-12T00:30:00+02:00 Europe/Berlin"]
    local = runpy.run_path(str(tmp_path / "app" / "tasks.py"), run_name="tasks")
    testing.replay(local["nightly"], client.job(failed))
    days = sorted(day for day in log.read_text().split() if day.startswith("2025-10"))
    assert days == [f"2025-10-{day:02}" for day in range(1, 31)]
    shown = cluster.cli("schedule", "get", "etl.nightly").stdout
    assert "2025-10-01 00:30:00 CEST  2025-10-31 00:30:00 CET  succeeded" in shown
    assert "function: etl/nightly" in " ".join(shown.split())
    assert cluster.cli(*words, "--only", "failed", check=True).stdout.startswith("nothing to run")
    assert cluster.cli(*words, "--dry-run").stdout.endswith("CET\ndry run: would start 30 runs\n")
    body = {"start": "2025-10-01", "end": "2025-10-31", "only": ["failed", "missing"], "dry_run": True}
    assert len(Http.of(cluster)("POST", "schedules/etl.nightly/backfill", body)["times_ms"]) == 1
    by_hand = json.loads(cluster.cli("job", "run", "etl/nightly", "--json", check=True).stdout)
    assert client.schedules.get("etl.nightly").runs[0].id == by_hand["id"]
    with pytest.raises(FailedPrecondition, match="pass at"):  # a warm process must not keep the time
        client.function("etl/nightly").start("2025-11-01").result()


def test_children_and_started_jobs_inherit_the_scheduled_time(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    code = """
@tiflow.task
def year(at=tiflow.SCHEDULED): return at.year

@tiflow.workflow
def child(at=tiflow.SCHEDULED): return [at.year, year()]

@tiflow.workflow(cron="@yearly")
def parent(): return [child.submit(), child.start().id, year.start().id]
"""
    client.apps.deploy(write_app(tmp_path, code, app="family"))
    client.schedules.pause("family.parent")
    client.schedules.backfill("family.parent", "2025-01-01", "2025-01-01")
    (run,) = eventually(lambda: client.schedules.get("family.parent").runs)

    years, *started = client.job(run.id).result()
    assert years == [2025, 2025]
    assert [client.job(id).result() for id in started] == [years, 2025]


def test_a_function_has_several_schedules_with_their_own_arguments(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    code = """
@tiflow.task(calls_per_worker=2)
async def report(region: str, at=tiflow.SCHEDULED): return ['{}', region, at.hour]
"""
    client.apps.deploy(write_app(tmp_path, code.format("old"), app="regions"))
    client.schedules.create("eu", "regions/report", "0 6 1 1 *", args=["eu"])
    words = "--function", "regions/report", "--id", "us", "--cron", "0 14 1 1 *", "--kwargs", '{"region": "us"}'
    cluster.cli("deploy", *words, check=True)
    Http.of(cluster)("PUT", "schedules/jp", {"cron": "0 22 1 1 *", "function": "regions/report", "args": ["jp"]})
    client.apps.deploy(write_app(tmp_path, code.format("new"), app="regions"))

    for region, hour in ("eu", 6), ("us", 14), ("jp", 22):
        client.schedules.backfill(region, "2025-01-01", "2025-01-01")
        (run,) = eventually(lambda region=region: client.schedules.get(region).runs)
        assert client.job(run.id).result() == ["new", region, hour]
        assert client.job(run.id).info().arguments == f"region='{region}', at=2025-01-01 {hour:02}:00:00+00:00"
    with pytest.raises(InvalidArgument, match="needs an argument for region"):
        client.schedules.create("none", "regions/report", "@daily")
    with pytest.raises(InvalidArgument, match="must be in the project"):
        client.schedules.create("theirs", "red:regions/report", "@daily")


CLEANUP = """
import tiflow
from tiflow.python import running

@tiflow.task(concurrency=1)
def cleanup():
    return __name__, running.task_spec.limits[0].limit.name

@tiflow.task(name=__name__ + "-nested")
def nested():
    return cleanup.submit().result(), cleanup.start().result()
"""


def test_a_second_function_with_the_same_name_takes_over_no_calls(cluster: Cluster, tmp_path: Path):
    client = cluster.client()
    (tmp_path / "pyproject.toml").write_text('[tool.tiflow]\napp = "twins"\nmodules = ["*.tasks"]')
    with pytest.raises(InvalidArgument, match="matches no deployed module"):
        client.apps.deploy(tmp_path)

    def deploy(module: str, code: str) -> list[str]:
        (tmp_path / module).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / module).write_text(code)
        assert client.apps.deploy(tmp_path).warnings == ()
        return [one.name for one in client.apps.get("twins").functions if "nested" not in one.name]

    (tmp_path / "empty").mkdir()
    (tmp_path / "empty/tasks.py").touch()
    (tmp_path / "tasks.py").write_text("raise ValueError('no pattern matches this module')")
    assert deploy("users/tasks.py", CLEANUP) == ["cleanup"]
    client.apps.pause("twins")
    waiting = client.function("twins/cleanup").start()
    assert deploy("shop/orders/tasks/__init__.py", CLEANUP) == ["cleanup", "shop.orders.tasks.cleanup"]
    client.apps.resume("twins")

    assert waiting.result() == ("users.tasks", "twins/cleanup")
    expected = ("shop.orders.tasks", "twins/shop.orders.tasks.cleanup")
    assert client.function("twins/shop.orders.tasks-nested").start().result() == (expected, expected)
    assert deploy("users/tasks.py", "") == ["shop.orders.tasks.cleanup"]


DEFAULTS = """
from typing import Annotated
from tiflow.python import running

def seen():
    return running.task_spec.timeout_ms, running.task_spec.retry.attempts

@tiflow.task
def plain(): return seen()

@tiflow.task(timeout=None, retries=1)
def own(size: Annotated[int, range(9)] = 0): return seen()

@tiflow.task
def submitting(): return plain.submit().result(), own.submit().result()

@tiflow.workflow
def stepping():
    from tiflow.replay.local_steps import traits_of
    local = traits_of(plain)  # a step in the workflow's process has no spec of its own
    assert (local.timeout_ms, local.retry.attempts) == (300_000, 4)
    return plain.submit().result(), own.submit().result()

import time, warnings
warnings.filterwarnings("ignore", "workflow timing calls time.sleep")

@tiflow.workflow
def timing(): return time.sleep(1), time.time()

@tiflow.task(retry_on=AssertionError)
def flaky():
    assert tiflow.current().attempt == 4
"""


def test_defaults_apply_wherever_a_task_runs(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    settings = 'defaults = { timeout = "5m", retries = 3, labels = { cost = "$5" } }\nenv = { MODE = "live" }'
    done = cluster.cli("deploy", str(write_app(tmp_path, DEFAULTS, app="usual", settings=settings)), check=True)
    assert re.search("tasks get only these environment variables: .*MODE, .*PATH", done.stdout)
    assert "tasks:own: JSON arguments are not checked against range in the type hint of size" in done.stderr
    assert re.findall(r"warning: tasks.py:\d+: workflow timing calls (\S+),", done.stderr) == ["time.time()"]

    def run(name: str):
        return cluster.client().function(f"usual/{name}").start().result()

    assert (run("plain"), run("own")) == run("submitting") == run("stepping") == ((300_000, 4), (0, 2))
    monkeypatch.chdir(tmp_path)
    with testing.eager():
        runpy.run_path("tasks.py", run_name="usual")["flaky"].start().result()


PAUSING = """
import os, pathlib, time

@tiflow.task
def note(path): pathlib.Path(path).touch()

@tiflow.task
def hold(directory, name):
    note(f"{directory}/{name}-began")
    while not os.path.exists(f"{directory}/go"):
        time.sleep(0.02)

@tiflow.task
def submitting(directory):
    hold(directory, "task")
    note.submit(f"{directory}/submitted").result()

@tiflow.workflow
def flow(directory):
    hold(directory, "step")
    note(f"{directory}/second-step")

@tiflow.workflow
def remote(directory):
    note.submit(hold.submit(directory, "remote").exception() or f"{directory}/second-remote").result()
"""


def test_a_paused_app_finishes_its_running_calls_and_holds_the_others(cluster: Cluster, tmp_path: Path):
    client, notes = cluster.client(), tmp_path / "notes"
    notes.mkdir()
    client.apps.deploy(write_app(tmp_path / "app", PAUSING, app="still"))
    jobs = [client.function(f"still/{name}").start(str(notes)) for name in ("submitting", "flow", "remote")]
    eventually(lambda: len(list(notes.glob("*-began"))) == 3)

    with pytest.raises(TimeoutError, match="waiting for the running calls of app still"):
        client.apps.pause("still", wait=True, timeout=0)
    jobs.append(client.function("still/note").start(str(notes / "new")))
    (notes / "go").touch()
    assert "paused (running calls: 0)" in cluster.cli("app", "pause", "still", "--wait", check=True).stdout

    assert jobs[0].result() is None
    for job in jobs[1:]:
        assert "app still is paused" in job.info().waiting[0]
    assert not [*notes.glob("second-*"), *notes.glob("new")]
    assert Http.of(cluster)("GET", "apps/still")["paused"]
    assert not Http.of(cluster)("POST", "apps/still/resume")["paused"]
    assert [job.result() for job in jobs] == [None] * 4
    assert len(list(notes.glob("second-*"))) == 2


GERMAN_CALLER = """
import asyncio, tiflow
from django.utils import translation

MONDAY = translation.gettext_lazy("Monday")

@tiflow.task
def from_task():
    from plugin.tasks import send
    with translation.override("de"):
        calls = [send.start(MONDAY), send.submit(MONDAY), asyncio.run(send.astart(MONDAY))]
        calls += send.start_many([MONDAY])
        calls += send.map(iter([MONDAY]))
    return [call.result() for call in calls]

@tiflow.workflow
def from_workflow():
    from plugin.tasks import send
    with translation.override("de"):
        return send(MONDAY)
"""


def test_a_task_of_an_installed_django_app_is_found_and_receives_translated_texts(cluster: Cluster, tmp_path: Path):
    files = {
        "plugin/__init__.py": "",
        "plugin/tasks.py": "import tiflow\n@tiflow.task\ndef send(subject): return str(subject)",
        "single_file.py": "",
        "site/shop/tasks.py": GERMAN_CALLER,
        "site/site_settings.py": f"import sys\nsys.path.append('{tmp_path}')\n"
        "INSTALLED_APPS = ['plugin', 'single_file', 'django.contrib.humanize']",
        "site/pyproject.toml": '[tool.tiflow]\napp = "plugged"\nmodules = ["*.tasks"]\nsetup = "django:setup"\n'
        'env.DJANGO_SETTINGS_MODULE = "site_settings"',
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    client = cluster.client()
    client.apps.deploy(tmp_path / "site")

    assert client.function("plugged/send").start("text").result() == "text"
    assert client.function("plugged/from_task").start().result() == ["Montag"] * 5
    assert client.function("plugged/from_workflow").start().result() == "Montag"


@pytest.mark.parametrize("settings", ["", 'setup = "tasks:print"'])
def test_an_import_that_lacks_a_variable_names_the_lines_to_write(cluster: Cluster, tmp_path: Path, settings: str):
    root = write_app(tmp_path, "import os\nos.environ['DB_PASSWORD']", app="unset", settings=settings)

    with pytest.raises(InvalidArgument) as refusal:
        cluster.client().apps.deploy(root)

    assert 'env = { DB_PASSWORD = "..." }' in str(refusal.value)
    assert 'secrets = { DB_PASSWORD = "db-password" }' in str(refusal.value)
    assert "`tiflow secret put default/db-password`" in str(refusal.value)
