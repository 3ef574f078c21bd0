"""Imports are most of the memory of an idle cluster, so a process loads only the libraries that its settings need."""

import sys

from tests.support.cluster import Cluster, eventually, leader_overview
from tiflow import task

RECORD = "import atexit, pathlib, sys; atexit.register(lambda: pathlib.Path({!r}).write_text(' '.join(sys.modules)))"
UNUSED = {"alembic", "cryptography", "fsspec", "h2", "pygments", "pymysql", "rich", "sqlalchemy", "yaml"}
UNUSED_BY_AGENT = UNUSED | {"prometheus_client", "pysyncobj", "starlette", "uvicorn"}
UNUSED_BY_WORKER = UNUSED_BY_AGENT | {"asyncio", "click", "grpc", "structlog"}


def test_processes_that_have_run_and_archived_a_job_have_not_loaded_unused_libraries(tmp_path):
    @task
    def modules():
        return list(sys.modules)

    cluster = Cluster(
        masters=1,
        executors=1,
        master_config={"metadata": {"retention": "1ms"}},
        patches={name: RECORD.format(str(tmp_path / name)) for name in ("m1", "e1")},
        env={"PYTHONUNBUFFERED": "1"},  # with a variable, the processes are not forks that inherit their modules
    )
    with cluster, cluster.client() as client:
        job = modules.start()
        of_worker = job.result()
        eventually(lambda: leader_overview(client).pruned)
        assert client.job(job.id).info().state == "succeeded"

    assert UNUSED.intersection((tmp_path / "m1").read_text().split()) == set()
    assert UNUSED_BY_AGENT.intersection((tmp_path / "e1").read_text().split()) == set()
    assert UNUSED_BY_WORKER.intersection(of_worker) == set()
