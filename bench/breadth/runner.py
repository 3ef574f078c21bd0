"""Starts the cluster, and runs each row in a new client process."""

import multiprocessing
import os
import shutil
import subprocess
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory

import tiflow
from bench.breadth.meter import Cost
from bench.breadth.rows import ROWS
from bench.breadth.trial import Site, Trial
from tests.support.cluster import Cluster
from tests.support.rest import Http

APPS = ("app", "shop_app")
SLOTS = 2
WARM_UP_SIZE = 3
ROW_S_MAX = 600


class RowFailed(Exception):
    pass


@contextmanager
def open_site() -> Iterator[Site]:
    with TemporaryDirectory(prefix="tiflow-breadth-") as name:
        directory = Path(name)
        database = {"BREADTH_DATABASE": str(directory / "shop.sqlite3")}
        # With a short lease, a busy machine would lose the executor. Archiving the jobs of one row would count
        # towards a later row.
        config = {"keepalive-ttl": "60s", "metadata": {"retention": "1d"}}
        with Cluster(masters=1, executors=1, slots=SLOTS, env=database, master_config=config) as cluster:
            environment = cluster.client_environment() | database
            variables = _without_tiflow(dict(os.environ)) | environment
            for app in APPS:
                shutil.copytree(Path(__file__).parent / app, directory / app)
            create = [sys.executable, "-c", "import shop; shop.metadata.create_all(shop.engine)"]
            subprocess.run(create, cwd=directory / "shop_app", env=variables, check=True)
            for app in APPS:
                deploy = [sys.executable, "-m", "tiflow", "deploy"]
                subprocess.run(deploy, cwd=directory / app, env=variables, check=True, stdout=subprocess.DEVNULL)
            yield Site(directory, environment, Http.of(cluster), cluster.pid("m1"), cluster.pid("e1"))


def measure(site: Site, name: str, sizes: Sequence[int], seed: int) -> list[Cost]:
    """Return the cost of a row at each size. Raises RowFailed."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__, "tiflow.client.client"])
    reader, writer = context.Pipe(duplex=False)
    process = context.Process(target=_be_client, args=(site, name, sizes, seed, writer))
    process.start()
    writer.close()
    try:
        answer = reader.recv() if reader.poll(ROW_S_MAX) else f"did not end within {ROW_S_MAX} s"
    except EOFError:
        answer = "the client has crashed"
    finally:
        process.kill()
        process.join()
    if isinstance(answer, str):
        raise RowFailed(answer)
    return answer


def _be_client(site: Site, name: str, sizes: Sequence[int], seed: int, writer: Connection) -> None:
    variables = _without_tiflow(dict(os.environ)) | site.environment
    os.environ.clear()
    os.environ.update(variables)
    os.chdir(site.directory / "app")
    sys.path[:0] = [str(site.directory / app) for app in APPS]
    try:
        client = tiflow.connect()
        # The warm-up pays for imports, connections and new workers.
        _run(Trial(site, client, WARM_UP_SIZE, f"{seed} {name}", warms_up=True), name)
        costs = [_run(Trial(site, client, size, f"{seed} {name} {size}", warms_up=False), name) for size in sizes]
        assert all(costs), "the row has no block `with trial.timed()`"
        writer.send(costs)
    except Exception:  # noqa: BLE001  the other rows still run
        writer.send(traceback.format_exc(limit=-4))


def _run(trial: Trial, name: str) -> Cost:
    try:
        ROWS[name].run(trial)
    finally:
        trial.client.cancel_jobs(labels=trial.labels, force=True)
        shutil.rmtree(trial.directory)
    return trial.cost


def _without_tiflow(variables: dict[str, str]) -> dict[str, str]:
    """Drop the variables that could send a row's work to another cluster or broker."""
    return {name: value for name, value in variables.items() if not name.startswith(("TIFLOW_", "CELERY_"))}
