"""The examples of long-running jobs, which need many slots."""

from collections.abc import Callable

from tests.api.test_jobs import WITH_JOB_MASTERS
from tests.support.cluster import Cluster
from tiflow.spec.job_file import load_job


def test_every_example_of_a_long_running_job_runs(new_cluster: Callable[..., Cluster]):
    cluster = new_cluster(masters=1, executors=1, slots=10)
    paths = [path for path in WITH_JOB_MASTERS if path.stem != "replicate"]  # it needs databases, and never ends
    jobs = [cluster.client().start(load_job(str(path))) for path in paths]

    assert jobs
    assert [job.wait(timeout=120).state for job in jobs] == ["succeeded"] * len(jobs)
