"""Runs one real job of each kind, and reads what these jobs have left on the masters."""

import shutil
import sqlite3
from base64 import b64encode
from contextlib import closing
from pathlib import Path
from random import Random

import tiflow
from tests.support.cluster import Cluster, eventually
from tiflow.master.archive import rows
from tiflow.meta.archive_file import FILE_NAME, ArchiveFile
from tiflow.sched.actions.recovery.code import Rows
from tiflow.sched.machine import rows_of_job
from tiflow.sched.state.cluster import Bounds
from tiflow.sched.state.state import State
from tiflow.views.records import JobInfo

APP = "shop"
#: The argument of every original. A copy has its own uid in place of the zeros.
ORDER = "order-0000000000000000"
TEXT = b64encode(Random(0).randbytes(750)).decode()  #: the second argument of `send`, of 1,000 characters
ENDED_KINDS = ("send", "render", "charge", "refund")  #: the names of their functions
WAITING_KINDS = ("delayed", "sleeping")
#: After this many deploys, the app no longer lists the version of the originals, and only the workflow keeps it.
REAL_DEPLOYS = Bounds().versions_kept + 2

Jobs = dict[str, tiflow.Job]  #: by kind


def deploy(cluster: Cluster, client: tiflow.Client, number: int = 0) -> None:
    """Deploy the app. Each number gives another version."""
    directory = shutil.copytree(Path(__file__).with_name("app"), cluster.directory / "app", dirs_exist_ok=True)
    (directory / "version.py").write_text(f"VERSION = {number}\n")
    client.apps.deploy(directory)


def run(cluster: Cluster, client: tiflow.Client, **options: object) -> Jobs:
    """Run the originals. Return when they are archived or waiting."""
    deploy(cluster, client)
    send = client.function(f"{APP}/send").options(**options)
    jobs = {"send": send.start(ORDER, TEXT), "delayed": send.options(delay="30d").start(ORDER)}
    for kind in ENDED_KINDS[1:]:
        jobs[kind] = client.function(f"{APP}/{kind}").options(**options).start(ORDER)
    jobs["sleeping"] = client.function(f"{APP}/follow_up").options(**options).start(ORDER)
    for kind in ENDED_KINDS:
        jobs[kind].wait()
    eventually(lambda: _is_suspended(jobs["sleeping"].info()))

    for number in range(1, REAL_DEPLOYS):
        deploy(cluster, client, number)
    for name in cluster.masters:
        eventually(lambda name=name: archived_count(cluster, name) == len(ENDED_KINDS), retry=(sqlite3.Error,))
    return jobs


def _is_suspended(info: JobInfo) -> bool:
    return info.state == "waiting" and bool(info.started_at_ms)


def archived_count(cluster: Cluster, master: str) -> int:
    with closing(sqlite3.connect(cluster.data_dir(master) / "raft" / FILE_NAME)) as database:
        return database.execute("SELECT count(*) FROM jobs").fetchone()[0]


def read_logs(job: tiflow.Job) -> dict[str, bytes]:
    """Return what a job has written, by the name of the stream."""
    logs = {stream: b"".join(chunk.data for chunk in job.logs(stream=stream)) for stream in ("stdout", "stderr")}
    return {stream: data for stream, data in logs.items() if data}


def read_rows(state: State, raft_directory: Path, uid: int) -> Rows:
    """Return the rows of a job with its code, from the state or from the archive."""
    if uid in state.calls:
        return rows_of_job(state, uid)
    with closing(ArchiveFile(raft_directory)) as file:
        (record,) = file.history.records([uid])
    return rows.unpack(record)
