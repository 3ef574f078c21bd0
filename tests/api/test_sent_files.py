"""`working_dir`, `inputs` and `stdin`. All processes share a file system here, so the tests hide the originals."""

import importlib
import json
import os
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import tiflow
from tests.support.calls import spec_of, start_command, start_map
from tests.support.cluster import Cluster
from tiflow.spec.data import packs


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "project"


def write(files: Mapping[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
        Path(name).chmod(0o755 if name.endswith(".sh") else 0o644)


def outputs(client: tiflow.Client, job: tiflow.Job[Any]) -> dict[tuple[int, str], bytes]:
    return {(file.index, file.name): b"".join(file.read()) for file in client.job(job.id).files()}


VANDAL = """
import os, shutil
from pathlib import Path

os.mkdir("results")

def run(index):
    files = {str(path): path.read_text() for path in Path().rglob("*.txt")}
    seen = [files, os.access("run.sh", os.X_OK), os.path.isdir("empty"), os.path.relpath(__file__)]
    Path("results/out.txt").write_text(str(index))
    match index % 6:
        case 0: Path("data/a.txt").write_text("A")
        case 1: shutil.rmtree("data"); os.symlink("/", "data")
        case 2: os.rename("data/b.txt", "data/a.txt")
        case 3: os.chmod("run.sh", 0o644); os.rmdir("empty")
        case 4: os.chdir("data")
    return seen
"""


@pytest.mark.tier(2)
def test_each_python_task_finds_the_project_as_it_was_sent(cluster: Cluster, project: Path):
    write({"src/vandal/__init__.py": VANDAL, "data/a.txt": "a", "data/b.txt": "b", "run.sh": ""})
    os.mkdir("empty")
    client = cluster.client()

    job = start_map(client, "vandal:run", range(24), working_dir=".", outputs=["**/*.txt"])
    shutil.rmtree(project)

    sent = [{"data/a.txt": "a", "data/b.txt": "b"}, True, True, "src/vandal/__init__.py"]
    assert list(job.results()) == [sent] * 24
    changed = {(index, "data/a.txt"): b"b" if index % 6 else b"A" for index in range(24) if index % 6 in (0, 2)}
    assert outputs(client, job) == {(index, "results/out.txt"): b"%d" % index for index in range(24)} | changed


#: what a module does at import, and its function. In a new process, each returns its index
AS_THE_FIRST = {
    "bytecode": ("", "put('p.py', f'X={i}'); os.utime('p.py', (1, 1)); return child('p', 'X')"),
    "generated module": ("", "put('p.py', f'X={i}'); import p; os.remove('p.py'); return p.X"),
    "late import": ("", "import lib; put('out/x', ''); return i"),
    "change at import": ("put('data', '0')", "put('new', ''); return i + int(get('data'))"),
    "directory at import": ("os.chdir('sub')", "return i + int(get('data'))"),
    "same time": ("", "n = int(get('data')); edit('data', '9'); return i + n - 1"),
    "open since import": ("log = open('log', 'a')", "log.write(str(i)); log.flush(); return int(get('log'))"),
    "cached": ("log = cache(lambda: open('log', 'a'))", "print(i, file=log(), flush=True); return int(get('log'))"),
    "mapped": ("m = mmap.mmap(os.open('data', os.O_RDWR), 1)", "n = int(m[:]); m[:] = b'9'; return i + n - 1"),
}  # fmt: skip
HELPERS = """
import mmap, os, subprocess, sys
from functools import cache
from pathlib import Path

def get(name): return Path(name).read_text()
def put(name, text): Path(name).write_text(text)
def child(a, b): return int(subprocess.check_output([sys.executable, "-Ec", f"import {a}; print({a}.{b})"]))
def edit(name, text): old = os.stat(name); put(name, text); os.utime(name, ns=(old.st_atime_ns, old.st_mtime_ns))
"""


@pytest.mark.tier(2)
@pytest.mark.parametrize("case", AS_THE_FIRST)
def test_each_task_gives_the_result_of_the_first_task_of_a_process(cluster: Cluster, project: Path, case: str):
    at_import, body = AS_THE_FIRST[case]
    write({"m.py": f"{HELPERS}{at_import}\ndef f(i): {body}", "lib.py": "import os; os.mkdir('out')"})
    write({"data": "1", "sub/data": "0"})

    job = start_map(cluster.client(), "m:f", range(10), working_dir=".", retries=0)

    assert list(job.results()) == list(range(10))


def test_tasks_that_only_add_files_share_a_process(cluster: Cluster, project: Path):
    write({"m.py": f"{HELPERS}os.mkdir('out')\ndef f(i): import colorsys; put('out/x', get(i)); return os.getpid()"})
    write({".gitignore": "a", "a": "", "b": ""})

    job = start_map(cluster.client(), "m:f", ["a", "b"] * 20, working_dir=".", inputs=["{item}"], outputs=["out"])

    assert len(set(job.results())) < 20


def test_a_replacement_finds_the_files_as_the_import_has_left_them(cluster: Cluster, project: Path):
    body = "seen = os.listdir('out'), get('data'); put('out/x' if i % 4 else 'data', '2'); return BORN, *seen"
    write({"m.py": f"{HELPERS}os.mkdir('out')\nBORN = os.getpid()\ndef f(i): {body}", "data": "1"})

    results = list(start_map(cluster.client(), "m:f", range(1, 13), working_dir=".", recycle_after=1).results())

    assert [list(result[1:]) for result in results] == [[[], "1"]] * 12
    assert len({result[0] for result in results}) == 12  # a fork could not have its own copy at the imported path


def test_a_log_file_keeps_the_process_warm_unless_it_may_be_an_output(cluster: Cluster, project: Path):
    handler = "logging.handlers.RotatingFileHandler('logs/app.log', maxBytes=8, backupCount=1)"
    at_import = f"import logging.handlers; os.mkdir('logs'); logging.root.addHandler({handler})"
    write({"m.py": f"{HELPERS}{at_import}\ndef f(i): logging.warning(i); return os.getpid()"})
    client = cluster.client()

    warm = start_map(client, "m:f", range(40), working_dir=".")
    assert len(set(warm.results())) < 20

    kept = start_map(client, "m:f", range(3), working_dir=".", outputs=["logs"], env={"OTHER": "process"})
    kept.result()
    assert outputs(client, kept) == {(index, "logs/app.log"): b"%d\n" % index for index in range(3)}


def test_an_edit_that_keeps_size_and_time_is_an_output(cluster: Cluster, project: Path):
    write({"m.py": f"{HELPERS}def f(i): edit(i, 'new')", "a": "old", "b": "old"})
    argv = ["sh", "-c", 'touch -r "$0" time; printf new > "$0"; touch -r time "$0"', "{item}"]
    client, options = cluster.client(), {"inputs": ["m.py", "b", "{item}"], "outputs": ["a", "b"]}

    for job in (
        start_command(client, argv, items=["a"], **options),
        start_map(client, "m:f", ["a"], working_dir=".", **options),
    ):
        job.wait()
        assert outputs(client, job) == {(0, "a"): b"new"}


def test_inputs_behind_a_link_leave_the_link_as_it_is(cluster: Cluster, project: Path):
    write({"real/a": "", "real/b": "", "real/c": "", ".gitignore": "a\nc"})
    os.symlink("real", "link")
    os.symlink("loop", "loop")

    job = start_command(cluster.client(), ["ls", "link/"], working_dir=".", inputs=["link/a"], result="stdout")

    assert next(job.results()) == "a\nb\n"


NESTING = """
import os, tiflow

def inner(_):
    return os.path.getsize("large"), open("made").read()

def outer(addresses):
    from tiflow.client.shipping.working_dir import list_files

    with open("made", "w") as file:
        file.write("by the task")
    with tiflow.connect(addresses) as client, client.executor() as pool:
        values = [pool.submit(inner, 0).result(), next(tiflow.task("nesting:inner").start_map([0]).results())]
    return [list(one) for one in values], [one.kind for one in list_files(os.getcwd()) if one.name == "large"]
"""


@pytest.mark.tier(2)
def test_the_jobs_of_a_task_get_its_copy(cluster: Cluster, project: Path, monkeypatch):
    monkeypatch.setattr(packs, "COPIED_BYTES_MAX", 1_000_000)
    write({"nesting.py": NESTING, "large": "x" * 2_000_000})

    job = start_map(cluster.client(), "nesting:outer", [cluster.master_addrs], working_dir=".", retries=0)
    shutil.rmtree(project)

    assert list(next(job.results())) == [[[2_000_000, "by the task"]] * 2, [packs.FILE]]


def test_a_job_file_sends_its_script_and_the_file_of_each_task(cluster: Cluster, project: Path):
    write({"lib/greeting": "hello", "jobs/data/1.csv": "one", "jobs/data/[2].csv": "two", ".gitignore": "data/"})
    write({"jobs/run.sh": 'echo $(cat ../lib/greeting - "$1") data/*; echo x >> ../lib/greeting; cp "$1" out.csv'})
    keys = {"argv": ["./run.sh", "{item}"], "working-dir": "..", "items-glob": "data/*.csv", "inputs": ["{item}"]}
    keys |= {"stdin": "-{index}-", "result": "stdout", "outputs": ["**/*.csv"]}
    write({"jobs/job.toml": "\n".join(f"{key} = {json.dumps(value)}" for key, value in keys.items())})
    client = cluster.client()

    job = client.start(tiflow.load_job("jobs/job.toml"))
    shutil.rmtree(project)

    assert list(job.results()) == ["hello-0-one data/1.csv\n", "hello-1-two data/[2].csv\n"]
    assert outputs(client, job) == {(0, "out.csv"): b"one", (1, "out.csv"): b"two"}
    assert f"files.working_dir: {project}" in " ".join(cluster.cli("job", "get", job.id, "--spec").stdout.split())


@pytest.mark.tier(2)
def test_python_tasks_see_only_their_own_inputs(cluster: Cluster, project: Path):
    names = [f"data/{number}" for number in range(600)]
    write({name: name for name in names})

    def read(name: object) -> list[str]:
        return [Path("data", one).read_text() for one in os.listdir("data")]

    values = start_map(cluster.client(), read, [Path(names[0]), *names[1:]], inputs=["{item}"]).results()
    shutil.rmtree(project)

    assert list(values) == [[name] for name in names]


def test_a_task_cannot_change_a_large_file_for_others(cluster: Cluster, project: Path, monkeypatch):
    monkeypatch.setattr(packs, "COPIED_BYTES_MAX", 1_000_000)
    write({"large": "x" * 2_000_000})
    argv = ["sh", "-c", "wc -c; wc -c < large; (echo > large) 2> /dev/null; true"]

    job = start_command(cluster.client(), argv, count=4, inputs=["large"], stdin=Path("large"), result="stdout")
    shutil.rmtree(project)

    assert list(job.results()) == ["2000000\n2000000\n"] * 4


def test_a_pool_keeps_the_code_of_its_start(cluster: Cluster, project: Path, monkeypatch):
    text = (
        "import os\n"
        "def version():\n"
        "    bytecode = os.stat(__spec__.cached)\n"
        "    return {}, bytecode.st_mtime_ns < bytecode.st_ctime_ns\n"
    )
    write({"edited.py": text.format(1) + "#" * 40_000})
    monkeypatch.syspath_prepend(project)
    monkeypatch.setitem(sys.modules, "edited", importlib.import_module("edited"))
    version = sys.modules["edited"].version

    with cluster.client().executor(working_dir=".") as pool:
        assert pool.submit(version).result() == (1, True)  # True: the worker has not compiled it
        write({"edited.py": text.format(2)})
        assert pool.submit(version).result() == (1, True)


@pytest.mark.parametrize("padding_bytes", [0, 40_000])
def test_calls_run_the_modules_that_this_process_has_imported(cluster: Cluster, project, monkeypatch, padding_bytes):
    name = f"edited_{padding_bytes}"
    text = f"def version(): return {{}}\n# {os.urandom(padding_bytes).hex()}"
    write({f"{name}.py": text.format(1)})
    monkeypatch.syspath_prepend(project)
    edited = importlib.import_module(name)

    with cluster.client():
        version = tiflow.task(edited.version)
        assert version.submit().result() == 1
        write({f"{name}.py": text.format(22)})
        assert (
            tiflow.gather([version.submit(), version.options(recycle_after=1).submit(), version.start()]) == [1] * 3
        )

        version = tiflow.task(importlib.reload(edited).version)
        assert version.submit().result() == 22
        os.remove(f"{name}.py")  # as on a machine of its own
        assert version.options(recycle_after=1).submit().result() == 22


def test_a_schedule_keeps_the_code_of_its_last_update(cluster: Cluster, project: Path):
    write({"job.toml": 'argv = ["./run.sh"]\nworking-dir = "."\nresult = "stdout"', "run.sh": "echo 1"})
    client = cluster.client()

    client.schedules.create("sent", tiflow.load_job("job.toml"), cron="0 0 1 1 *")
    write({"run.sh": "echo 2"})
    assert next(client.schedules.trigger("sent").results()) == "1\n"
    client.schedules.create("sent", tiflow.load_job("job.toml"), cron="0 0 1 1 *", replace=True)
    shutil.rmtree(project)
    assert next(client.schedules.trigger("sent").results()) == "2\n"


def test_a_description_without_its_files_is_refused(cluster: Cluster, project: Path):
    client = cluster.client()
    job = start_command(client, ["cat"], stdin=b"text", result="stdout")

    with pytest.raises(tiflow.errors.InvalidArgument, match="have not been sent"):
        client.start(replace(spec_of(client.job(job.id)), id=""))
    assert next(client.start(from_job=job.id).results()) == "text"
