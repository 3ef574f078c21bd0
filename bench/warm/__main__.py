"""Measure the time from start to result after an idle period, in apps whose import takes 2 s, beside Celery."""

import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table

from bench.peers import rounds
from bench.peers.report import show
from bench.peers.system import HOST, WORKERS
from tests.support.cluster import Cluster
from tests.support.ports import free_port

SOURCE = Path(__file__).with_name("app")
WARM_CALLS = 30
PAUSE_S = 1
PYPROJECT = """
[tool.tiflow]
app = "{name}"
modules = ["on_tiflow"]
env.IMPORT_LOG = "{log}"
"""


class App:
    """The client process of one app, and its figures."""

    def __init__(self, python: str, module: str, variables: dict[str, str], import_log: Path) -> None:
        self._import_log = import_log
        argv = [python, SOURCE / "client.py", module]
        pipe = subprocess.PIPE
        self._client = subprocess.Popen(argv, env=os.environ | variables, stdin=pipe, stdout=pipe, text=True)
        self._call_ms()

    def measure_warm(self) -> None:
        self.warm_ms = statistics.median(self._call_ms() for _ in range(WARM_CALLS))
        time.sleep(PAUSE_S)
        self.paused_ms = self._call_ms()
        self.imports_before = self._imports()

    def measure_after_idling(self) -> None:
        self.idle_ms = self._call_ms()
        time.sleep(PAUSE_S)  # so that this call does not warm up the machine for the next app
        self.new_imports = self._imports() - self.imports_before

    def _imports(self) -> int:
        return len(self._import_log.read_text().splitlines())

    def _call_ms(self) -> float:
        print(file=self._client.stdin, flush=True)
        line = self._client.stdout.readline()
        if not line:
            raise click.ClickException("a call failed; see the error above")
        return float(line)


def tiflow_apps(directory: Path, count: int) -> Iterator[App]:
    cluster = Cluster(masters=3, executors=WORKERS, data_dir=directory, env={"PYTHONUNBUFFERED": "1"})
    cluster.start()
    with cluster.client() as client:
        for number in range(count):
            name = f"app-{number}"
            log = directory / f"tiflow-{number}.imports"
            project = shutil.copytree(SOURCE, directory / name)
            (project / "pyproject.toml").write_text(PYPROJECT.format(name=name, log=log))
            client.apps.deploy(project)
            yield App(sys.executable, "on_tiflow", cluster.client_environment() | {"TIFLOW_APP": name}, log)


def celery_apps(directory: Path, count: int) -> Iterator[App]:
    python, paths = rounds.install_system("celery")
    port = str(free_port())
    redis = ["redis-server", "--bind", HOST, "--port", port, "--appendonly", "yes", "--databases", str(count)]
    subprocess.Popen(redis, cwd=directory, env=os.environ | paths, stdout=subprocess.DEVNULL)
    options = ["--pool=solo", "--without-gossip", "--without-mingle", "--without-heartbeat"]
    worker = [python, "-Wignore", "-m", "celery", "--quiet", "--app=on_celery", "worker", *options]
    for number in range(count):
        log = directory / f"celery-{number}.imports"
        variables = {"REDIS_URL": f"redis://{HOST}:{port}/{number}"}
        subprocess.Popen(worker, cwd=SOURCE, env=os.environ | variables | {"IMPORT_LOG": str(log)})
        yield App(python, "on_celery", variables, log)


def summarize(apps: list[App]) -> dict[str, float]:
    warm_ms = statistics.median(app.warm_ms for app in apps)
    idle_ms = statistics.median(app.idle_ms for app in apps)
    return {
        "calls in a row, median (ms)": warm_ms,
        f"after a pause of {PAUSE_S} s, median (ms)": statistics.median(app.paused_ms for app in apps),
        "after idling, median (ms)": idle_ms,
        "after idling, maximum (ms)": max(app.idle_ms for app in apps),
        "after idling, divided by calls in a row": idle_ms / warm_ms,
        "imports before idling": sum(app.imports_before for app in apps),
        "imports during and after idling": sum(app.new_imports for app in apps),
    }


@click.command(help=__doc__)
@click.option(
    "--idle", "idle_s", type=click.IntRange(0), default=300, show_default=True, help="Idle time in seconds."
)
@click.option("--apps", "count", type=click.IntRange(1), default=5, show_default=True, help="Each app is one sample.")
def main(idle_s: int, count: int) -> None:
    rounds.own_descendants()
    with rounds.scratch_directory() as directory:
        on_celery = list(celery_apps(directory, count))
        on_tiflow = list(tiflow_apps(directory, count))
        for app in on_tiflow + on_celery:
            app.measure_warm()
        print(f"idling for {idle_s} s", file=sys.stderr)
        time.sleep(idle_s)
        for app in on_tiflow + on_celery:
            app.measure_after_idling()
    table = Table("start to result", "tiflow", "Celery", title=f"{count} apps, idle for {idle_s} s")
    celery_figures = summarize(on_celery)
    for what, value in summarize(on_tiflow).items():
        table.add_row(what, show(value), show(celery_figures[what]))
    Console(highlight=False).print(table)


if __name__ == "__main__":
    main()
