"""Measure the CPU time of each command, as a process of its own, and fail if one is above the goal."""

import os
import resource
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.cluster import Cluster
from tests.support.commands import new_cluster, prepared

GOAL_S, ROUNDS = 0.25, 2
LIBRARIES = "import click, grpc, msgspec"


def cpu_s(cluster: Cluster, command: list[str], stdin: str = "", code: int = 0) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    environment = os.environ | cluster.client_environment()
    done = subprocess.run(
        command, input=stdin, text=True, capture_output=True, env=environment, cwd=cluster.directory, check=False
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    assert done.returncode == code, (command, done.stdout, done.stderr)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def measure(*, tls: bool) -> dict[str, float]:
    with TemporaryDirectory() as directory, new_cluster(Path(directory), tls=tls) as cluster:
        times = {"(python, click, grpc and msgspec alone)": cpu_s(cluster, [sys.executable, "-c", LIBRARIES])}
        for line, args in prepared(cluster):
            if tls or not line.text.startswith(("token create e9", "cert")):
                command = [sys.executable, "-m", "tiflow", *args]
                times[line.text] = cpu_s(cluster, command, line.stdin or "", line.code)
        return times


def main() -> int:
    plain, secure = ([measure(tls=tls) for _ in range(ROUNDS)] for tls in (False, True))
    print(f"{'CPU s, best of ' + str(ROUNDS):<60}{'plain':>7}{'TLS':>7}")
    worst_s = 0.0
    for text in secure[0]:
        best = [min(one.get(text, 0.0) for one in rounds) for rounds in (plain, secure)]
        worst_s = max(worst_s, *best)
        print(f"{text:<60}{best[0]:7.3f}{best[1]:7.3f}{'  above the goal' * (max(best) > GOAL_S)}")
    print(f"slowest: {worst_s:.3f} s; goal: {GOAL_S} s")
    return int(worst_s > GOAL_S)


if __name__ == "__main__":
    sys.exit(main())
