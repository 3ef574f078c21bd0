"""A cluster that runs the app, and the things that the benchmark does with it."""

import json
import os
import shutil
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import click

import tiflow
from bench import processes
from bench.restarts import restart_s
from tests.support.cluster import Cluster, eventually
from tests.support.metrics import samples
from tests.support.old_cluster import generate, originals
from tests.support.old_cluster.generate import Amounts
from tests.support.old_cluster.originals import APP, TEXT
from tests.support.rest import Http

EXECUTOR, SLOTS = "e1", 4
JOBS_PER_S, THREADS = 100, 20
LARGE_EVERY = 10  #: every tenth job of the load has a large result, as in the archive
PAGE_JOBS = 100
DASHBOARD = ("overview", "projects", "apps")  #: what the first page of the dashboard asks for
RESULT_S = 120.0  #: a call has failed if its result takes longer
NOTE = "generated.json"  #: in the directory of an old cluster, once its data is complete
REUSE_S_MAX = 20 * 3_600  #: the oldest jobs begin to expire a day after they were generated


class Shop:
    """Three masters and an executor with TLS, and clients with tokens."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.failed_calls: list[str] = []  #: their errors
        self._orders = count()
        admin = cluster.client()
        token = admin.tokens.create(f"web-{time.time_ns()}", "submitter")
        self._web = tiflow.Client(cluster.master_addrs, token=token)
        self._viewer_token = admin.tokens.create(f"viewer-{time.time_ns()}", "viewer")
        self._metrics_token = admin.tokens.create(f"metrics-{time.time_ns()}", "metrics")
        self._tls = ssl.create_default_context(cafile=cluster.tls.ca_path)
        self._first_term = self._term()

    def close(self) -> None:
        self._web.close(cancel=True)

    # ---- acting

    @contextmanager
    def counting_failure(self, what: str) -> Iterator[None]:
        """Count an error as a failed call, so that the run continues."""
        try:
            yield
        except Exception as error:  # noqa: BLE001  reported in the table
            self.failed_calls.append(f"{what}: {error!r}")

    def call(self, function: str = "send") -> None:
        """Start a job, and read its result."""
        arguments = [f"order-{next(self._orders)}"]
        if function == "send":
            arguments.append(TEXT)
        with self.counting_failure(function):
            self._web.function(f"{APP}/{function}").start(*arguments).result(timeout=RESULT_S)

    def fail_refunds(self, jobs: int) -> None:
        for number in range(jobs):
            self._web.function(f"{APP}/refund").start(f"order-{number}").wait()

    @contextmanager
    def long_task(self) -> Iterator[None]:
        job = self._web.function(f"{APP}/watch").options(unique="watch").start()
        yield
        with self.counting_failure("watch"):
            job.cancel(force=True)
            job.wait()

    @contextmanager
    def load(self) -> Iterator[Callable[[], int]]:
        """Run JOBS_PER_S jobs per second during the block. Yield a function that counts the finished jobs."""
        stop, numbers, finished = threading.Event(), count(), []
        began_s = time.monotonic()

        def work() -> None:
            for number in numbers:
                if stop.wait(began_s + number / JOBS_PER_S - time.monotonic()):
                    return
                self.call("send" if number % LARGE_EVERY else "render")
                finished.append(number)

        with ThreadPoolExecutor(THREADS) as threads:
            workers = [threads.submit(work) for _ in range(THREADS)]
            try:
                yield finished.__len__
            finally:
                stop.set()
        for worker in workers:
            worker.result()

    def write_snapshots(self) -> None:
        """Make one master after another write a snapshot."""
        with self.counting_failure("snapshot"):
            self.cluster.client(timeout=generate.START_S).admin.raft_snapshot()

    def restart_executor(self) -> float:
        """Kill the executor. Return the seconds from its new start until it has run a job."""
        self.cluster.kill(EXECUTOR)
        began_s = time.monotonic()
        self.cluster.restart(EXECUTOR)
        self.call()
        return time.monotonic() - began_s

    def kill_leader(self) -> tuple[float, float]:
        """Return the seconds until a new job has a result, and the seconds that the master then needs to restart."""
        leader = self.leader()
        applied_index = self.cluster.status_of(leader).applied_index
        began_s = time.monotonic()
        self.cluster.kill(leader)
        self.call()
        result_s = time.monotonic() - began_s
        took_s = restart_s(self.cluster, leader, applied_index)
        # a master that has not met the leader since its start waits up to 1 s for it before it votes
        eventually(lambda: self.cluster.status_of(leader).leader, generate.START_S)
        return result_s, took_s

    # ---- pages

    def open_dashboard(self, master: str) -> None:
        http = Http(self.cluster.http_addresses[master], self._tls, self._viewer_token)
        for path in DASHBOARD:
            http("GET", f"{path}?consistency=available")

    def list_jobs(self, **filters: str) -> None:
        """Read a full page, even if the masters send it in parts."""
        listed, before_uid = 0, 0
        while listed < PAGE_JOBS:
            page = self._web.jobs(limit=PAGE_JOBS - listed, before_uid=before_uid, **filters)
            listed, before_uid = listed + len(page), page.next
            assert listed == PAGE_JOBS or before_uid, f"only {listed} jobs match {filters}. {page.warning}"

    # ---- observing

    def leader(self) -> str:
        return self.cluster.wait_leader(generate.START_S)

    def cpu_s(self) -> dict[str, float]:
        """Return the CPU time of each master, and of the executor with all its processes."""
        names = [*self.cluster.masters, EXECUTOR]
        return {name: processes.cpu_s(processes.tree(self.cluster.pid(name))) for name in names}

    def known_data_bytes(self) -> float | None:
        """Return the size of the blobs that the leader has learned about; None if it does not say yet."""
        http = Http(self.cluster.http_addresses[self.leader()], self._tls, self._metrics_token)
        return samples(http("GET", "/metrics").decode()).get("data_stored_bytes")

    def elections(self) -> int:
        return self._term() - self._first_term

    def lost_leases(self) -> int:
        return self.cluster.log(EXECUTOR).count(" lease_lost ")

    def _term(self) -> int:
        return self.cluster.status_of(self.leader()).term


@contextmanager
def new_shop(directory: Path, amounts: Amounts) -> Iterator[Shop]:
    """Run a cluster with the settings of the old one, and with just enough jobs for full pages."""
    cluster = _cluster(directory, amounts)
    cluster.start()
    originals.deploy(cluster, cluster.client())
    with _running(cluster) as shop:
        shop.fail_refunds(amounts.rare_failures)
        yield shop


def generate_old(directory: Path, scale: float, report: Callable[[str], None]) -> None:
    """Write the data of an old cluster, unless an earlier run has left it in this directory."""
    if (directory / NOTE).exists():
        _check_reuse(directory, scale)
        return
    if directory.exists():
        raise click.ClickException(f"{directory} contains no complete data; remove this directory")
    amounts = Amounts().scaled(scale)
    cluster = _cluster(directory, amounts)
    cluster.start()
    generate.grow_old(cluster, amounts, report)
    cluster.stop()
    os.sync()  # Otherwise the kernel would write these gigabytes during the measurement.
    (directory / NOTE).write_text(json.dumps({"scale": scale, "at_s": time.time(), "ports": cluster.ports}))


def _check_reuse(directory: Path, scale: float) -> None:
    note = json.loads((directory / NOTE).read_text())
    if note["scale"] != scale:
        raise click.ClickException(f"{directory} has the scale {note['scale']}; use this --scale, or another --data")
    if time.time() > note["at_s"] + REUSE_S_MAX:
        raise click.ClickException(f"the jobs in {directory} are about to expire; remove this directory")


@contextmanager
def old_shop(directory: Path) -> Iterator[Shop]:
    """Run the cluster whose data `generate_old` has written."""
    note = json.loads((directory / NOTE).read_text())
    shutil.rmtree(directory / "certificates")  # the harness creates a new CA
    for log in directory.glob("*.log"):
        log.unlink()
    cluster = _cluster(directory, Amounts().scaled(note["scale"]), note["ports"])
    generate.start(cluster)
    with _running(cluster) as shop:
        yield shop


def _cluster(directory: Path, amounts: Amounts, ports: list[int] | None = None) -> Cluster:
    # with variables of their own, processes are not forked: they load their modules, as those of users do
    config = generate.master_config(amounts)
    return Cluster(3, 1, SLOTS, directory, master_config=config, env={"BENCH": "aged"}, tls=True, ports=ports)


@contextmanager
def _running(cluster: Cluster) -> Iterator[Shop]:
    shop = Shop(cluster)
    try:
        yield shop
    except Exception:
        cluster.dump()
        raise
    shop.close()
    # An orderly stop would make the masters copy all large results of the executor.
    for name in cluster.masters:
        cluster.kill(name)
    cluster.kill_host(EXECUTOR)
    cluster.stop()
