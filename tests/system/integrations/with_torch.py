"""A gang runs torch.distributed on CPUs, with nothing but the variables that tiflow sets."""

import time
from pathlib import Path

import tiflow
from tests.support.cluster import eventually


def test_an_all_reduce_over_two_executors_survives_a_killed_executor(new_cluster, tmp_path: Path):
    cluster = new_cluster(masters=1, executors=2, master_config={"keepalive-ttl": "10s"})

    @tiflow.task(gang=True, retries=0, env={"GLOO_SOCKET_IFNAME": "lo"})
    def all_reduce(value):
        import torch
        import torch.distributed as dist

        dist.init_process_group("gloo")
        attempt = tiflow.current().attempt
        while True:
            total = torch.tensor([value])
            dist.all_reduce(total)
            if attempt > 1:
                dist.destroy_process_group()
                return total.item(), attempt
            (tmp_path / f"rank-{dist.get_rank()}").touch()
            time.sleep(0.05)  # the first round continues until a peer dies

    with cluster.client():
        job = all_reduce.start_map([1, 2])
        eventually(lambda: len(list(tmp_path.glob("rank-*"))) == 2, within_s=120)
        cluster.kill_host("e1")
        cluster.add_executor("e3")

        assert job.result(300) == [(3, 2), (3, 2)]
