"""Measure what authentication and authorization cost a master per gRPC call, inside a real master.

The time is that of finding the caller, the table of rights, the limits, and the check of the job's project.
"""

import os
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import tiflow
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually
from tiflow.rpc.api import codec
from tiflow.rpc.api.jobs import GetJob

CALLS, AT_ONCE, GOAL_US = 4_000, 32, 20
PATCH = "from bench.access import install; install()"


def install() -> None:
    """Add the timers to a master. It writes their sum per call to a file after every CALLS calls."""
    from tiflow.master.auth.gate import GrpcGate
    from tiflow.master.server import requests

    samples: dict[Any, list[int]] = {}

    def timed(function: Callable[..., Any]) -> Callable[..., Any]:
        async def call(*args: Any, **options: Any) -> Any:
            began_ns = time.perf_counter_ns()
            result = await function(*args, **options)
            samples.setdefault(function, []).append(time.perf_counter_ns() - began_ns)
            return result

        return call

    async def answer(*args: Any, real: Any = requests.RequestRouter.answer) -> Any:
        if sum(map(len, list(samples.values())[:1])) >= CALLS:
            parts = [statistics.median(one) / 1_000 for one in samples.values() if len(one) > CALLS / 2]
            Path("access.new").write_text(" ".join(map(str, parts)))  # noqa: ASYNC240
            os.rename("access.new", "access")
            samples.clear()
        return await real(*args)

    GrpcGate.caller, requests.RequestRouter.admit = timed(GrpcGate.caller), timed(requests.RequestRouter.admit)
    requests.authorized, requests.RequestRouter.answer = timed(requests.authorized), answer


def measure(cluster: Cluster, client: tiflow.Client, at_once: int) -> float:
    address, file = cluster.addresses["m1"], cluster.directory / "access"
    call = client._masters.channel(address).unary_unary(codec.path(GetJob))
    data, metadata = codec.encode(GetJob("job")), client._masters.metadata(address)
    for _ in range(2):  # the first file also has calls of the previous caller
        file.unlink(missing_ok=True)
        while not file.exists():
            for future in [call.future(data, metadata=metadata) for _ in range(at_once)]:
                future.result()
    return sum(map(float, eventually(file.read_text).split()))


def main() -> None:
    print(f"median µs per call, with the timers; the goal is {GOAL_US}")
    print(f"{'':32}{'one at a time':>14}{f'{AT_ONCE} at once':>14}")
    for kind in ("insecure", "loopback", "tls"):
        options = {} if kind == "loopback" else {kind: True}
        with Cluster(masters=1, executors=0, patches={"m1": PATCH}, **options) as cluster:
            admin = cluster.client()
            start_command(admin, ["true"], id="job")
            callers = {"certificate": admin} if kind == "tls" else {}
            for name, projects in (("token", []), ("token for one project", ["default"])):
                token = admin.tokens.create("user", "viewer", projects=projects)
                callers[name] = tiflow.connect(cluster.master_addrs, token=token)
            for name, client in ({"nothing is checked": admin} if kind == "insecure" else callers).items():
                times = (measure(cluster, client, at_once) for at_once in (1, AT_ONCE))
                print(f"{kind:10}{name:22}" + "".join(f"{one:14.1f}" for one in times))


if __name__ == "__main__":
    main()
