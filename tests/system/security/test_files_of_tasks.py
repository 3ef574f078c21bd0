"""Odd files that tasks leave in the data directory do not end their executor."""

from tests.support.calls import start_command
from tests.support.cluster import Cluster

NO_SANDBOX = {"sandbox": {"level": "off"}}  #: else tasks cannot reach the data directory


def test_an_executor_survives_odd_names_and_deep_trees():
    deep = "/".join("a" * 1_500)
    with Cluster(masters=1, executors=1, executor_config=NO_SANDBOX) as cluster:
        client, data = cluster.client(), cluster.data_dir("e1")
        odd = f"mkdir -p {deep}; cd {data}; mkdir -p work/{deep} logs/1/{deep} results/{'9' * 30} results/²"
        assert start_command(client, ["sh", "-ec", odd], outputs=["**"], retries=0).wait(timeout=60).ended
        assert (data / "work" / "a").exists()

        cluster.restart("e1")

        assert start_command(client, ["true"]).wait(timeout=60).state == "succeeded"
        assert not (data / "work" / "a").exists()
        start_command(client, ["rm", "-rf", f"{data}/logs/1"]).wait(timeout=60)


def test_the_files_of_a_job_are_listed_despite_odd_directories_among_them():
    with Cluster(masters=1, executors=1, executor_config=NO_SANDBOX) as cluster:
        client = cluster.client()
        job = start_command(client, ["touch", "report"], outputs=["report"])
        job.wait(timeout=60)
        names = f"odd 1 1.x ².1 {2**32}.1 0.{'9' * 30} $(printf '\\377').1"
        odd = f"cd {cluster.data_dir('e1')}/files/{job.uid}; mkdir -p {names}"
        assert start_command(client, ["sh", "-ec", odd], retries=0).wait(timeout=60).state == "succeeded"

        assert [file.name for file in client.job(job.id).files()] == ["report"]
