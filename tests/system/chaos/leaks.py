"""Measures what an idle cluster holds, and compares that with a baseline.

The baseline is taken after a warm-up, because a process loads modules and opens files when it first needs them. Each
process is compared with the highest baseline of its kind, because another master may be the leader by now.

The logs of the processes and the metadata database grow by design, so they are not measured.
"""

import os
import re
import time
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from uuid import uuid4

import tiflow
from tests.support.calls import start_map
from tests.support.cluster import Cluster, descendants, eventually
from tests.support.volumes import MIB
from tests.system.chaos.deployed_app import NAME, SHOP
from tests.system.chaos.faults import EXECUTORS, SHARED
from tests.system.chaos.past import Past
from tests.system.chaos.patience import PATIENCE_S, cancel_and_delete, delete, patiently
from tests.system.chaos.team import PROJECT
from tiflow.daemon.interpreter import GROWTH_BYTES_MIN
from tiflow.errors import FailedPrecondition
from tiflow.exec.sandboxes.pool import FREE_MAX
from tiflow.meta.archive_file import FILE_NAME

PAGE_JOBS = 5_000
COOL_S = 7.0  #: longer than the `keep_warm` of the workloads

Usage = dict[str, int]  #: an amount for each key of TOLERANCES

#: How far each amount may be above the baseline. The soak runs thousands of jobs, so one blob, file or descriptor for
#: each job of any workload exceeds these amounts.
TOLERANCES = {
    "blobs": 0,  # nothing is left that could need one
    "processes": 2,  # below an executor; a process that checked a deploy may stay warm for ten minutes
    "files": 10,  # the segments of the Raft log, snapshots and report spools come and go
    # an executor keeps empty sandboxes for later tasks, each with a file beside it
    "files of sandboxes": 2 * FREE_MAX,
    "disk bytes": 16 * MIB,  # the Raft log is cut in whole segments
    "archive bytes": 48 * MIB,  # the SQLite file never shrinks, and jobs collect in it while the database is down
    "descriptors": 32,  # a channel keeps up to 16 connections for later requests
    "memory bytes": 48 * MIB,  # Python and malloc keep freed memory, and there are bounded caches
}
#: A master also keeps its cyclic garbage, until its memory has grown enough to justify a full collection.
MASTER_TOLERANCES = TOLERANCES | {"memory bytes": TOLERANCES["memory bytes"] + GROWTH_BYTES_MIN}


def measure(cluster: Cluster, name: str, old_blobs: Container[str] = ()) -> Usage:
    """`old_blobs` names the blobs that do not count, because their copies move between machines during faults."""
    pid = cluster.pid(name)
    sizes = {path: size for path, size in _files(cluster.data_dir(name)) if path.name not in old_blobs}
    in_sandboxes = sum(path.parts[0] == "work" for path in sizes)
    in_archive = sum(size for path, size in sizes.items() if path.name.startswith(FILE_NAME))
    # Unlike the whole resident memory, this part does not change when the kernel drops the pages of libraries.
    (memory_kib,) = re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return {
        "blobs": sum(_is_blob(path) for path in sizes),
        "processes": len(descendants(pid)),
        "files": len(sizes) - in_sandboxes,
        "files of sandboxes": in_sandboxes,
        "disk bytes": sum(sizes.values()) - in_archive,
        "archive bytes": in_archive,
        "descriptors": len(os.listdir(f"/proc/{pid}/fd")),
        "memory bytes": int(memory_kib) * 1_024,
    }


def excesses(name: str, usage: Usage, baselines: Sequence[Usage], tolerances: Usage = TOLERANCES) -> list[str]:
    problems = []
    for what, tolerance in tolerances.items():
        baseline = max(one[what] for one in baselines)
        if usage[what] > baseline + tolerance:
            problems.append(f"{name} has {usage[what]:,} {what}; the baseline is {baseline:,}, plus {tolerance:,}")
    return problems


class Leaks:
    def __init__(self, cluster: Cluster, past: Past, *kinds: Sequence[str]) -> None:
        """Each of `kinds` lists the names of comparable processes."""
        self._cluster = cluster
        self._client = cluster.client(timeout=60.0)
        self._past = past
        self._kinds = kinds
        self._names = [name for kind in kinds for name in kind]
        self.baseline: Mapping[str, Usage] = {}
        self.last: Mapping[str, Usage] = {}

    def take_baseline(self) -> None:
        """Remove all new jobs, and wait until the blobs are gone and the number of processes has settled."""
        self._delete_apps()
        for job in _jobs_after(self._client, self._past.last_uid):
            cancel_and_delete(self._client, job.id)

        def is_idle() -> bool:
            before = self.measure()
            time.sleep(COOL_S)
            self.baseline = self.measure()
            for name, usage in self.baseline.items():
                assert usage["blobs"] == 0, f"{name} has blobs after the warm-up: {usage}"
                assert usage["processes"] == before[name]["processes"], f"{name} is busy after the warm-up: {usage}"
            return True

        eventually(is_idle, PATIENCE_S, every_s=1.0)

    def check(self) -> list[str]:
        """Delete the apps, and wait until retention has removed the rest. Return what is left."""
        self._delete_apps()
        for job in _jobs_after(self._client, self._past.last_uid):
            # The check of an interrupted deploy is kept for an hour. So is a job that ended while the leader's clock
            # was an hour ahead. The jobs of the shop are kept for a day.
            if "deploy" in job.labels or job.function.startswith(f"{SHOP}/"):
                cancel_and_delete(self._client, job.id)
            elif (job.ended_at_ms or 0) > time.time() * 1_000:
                delete(tiflow.Job(self._client, job.id, job.uid))
        with suppress(AssertionError):
            eventually(lambda: not self._leftovers(), PATIENCE_S, every_s=2.0)
        return self._leftovers()

    def measure(self) -> dict[str, Usage]:
        return {name: measure(self._cluster, name, self._past.blob_names) for name in self._names}

    def _delete_apps(self) -> None:
        # The process in which the last deploy imported the app stays warm for ten minutes, unless a call with a
        # shorter `keep_warm` uses it. So let all other worker processes exit, and then make a call on each executor.
        time.sleep(COOL_S)
        self._delete_app(NAME, SHARED)
        self._delete_app(SHOP, SHARED)
        self._delete_app(f"{PROJECT}:{NAME}", EXECUTORS)
        self._fill_pools()

    def _fill_pools(self) -> None:
        """An executor keeps between no clean process and one for each slot, depending on its last calls. The first
        call of a script fills that pool, so the numbers of processes become comparable."""
        seconds = [2.0] * len(EXECUTORS)
        options = {"placement": {"max_per_executor": 1}, "keep_warm": 0, "project": PROJECT}
        job = patiently(lambda: start_map(self._client, "time:sleep", seconds, **options))
        patiently(lambda: job.result(timeout=30))

    def _delete_app(self, name: str, executors: Sequence[str]) -> None:
        id = f"{name.replace(':', '-')}-hold-{uuid4().hex}"  # `binding` knows a job's project by its id
        hold = self._client.function(f"{name}/hold").options(id=id, placement={"max_per_executor": 1})
        job = patiently(lambda: hold.start_map([2.0] * len(executors)))
        patiently(lambda: job.wait(timeout=30))
        # The app cannot be deleted until the last runs of the schedule have ended.
        patiently(lambda: self._client.apps.delete(name), FailedPrecondition)

    def _leftovers(self) -> list[str]:
        problems = []
        # Unlike a list of jobs, these counts omit the expired jobs that only the metadata database still has.
        jobs = patiently(self._client.admin.overview).jobs
        if jobs != self._past.job_counts:
            problems.append(f"the masters have the jobs {jobs}, but began with {self._past.job_counts}")
        self.last = self.measure()
        for kind in self._kinds:
            baselines = [self.baseline[name] for name in kind]
            for name in kind:
                tolerances = MASTER_TOLERANCES if name in self._cluster.masters else TOLERANCES
                problems += excesses(name, self.last[name], baselines, tolerances)
        return problems


def _jobs_after(client: tiflow.Client, uid: int) -> Iterator[tiflow.types.JobInfo]:
    """Yield the newer jobs, page by page, because the metadata database still has every job that has expired."""
    before_uid = 0
    while True:
        page = patiently(partial(client.jobs, limit=PAGE_JOBS, before_uid=before_uid))
        yield from (job for job in page if job.uid > uid)
        if not page.next or page.next <= uid:
            return
        before_uid = page.next


def _files(directory: Path) -> Iterator[tuple[Path, int]]:
    """Yield the relative path and the disk use of each file and directory."""
    for parent, directories, files in os.walk(directory):
        for name in directories + files:
            path = Path(parent, name)
            relative = path.relative_to(directory)
            with suppress(FileNotFoundError):
                yield relative, path.lstat().st_blocks * 512


def _is_blob(path: Path) -> bool:
    """A blob is named after its SHA-256."""
    return re.search(r"[0-9a-f]{64}", path.name) is not None
