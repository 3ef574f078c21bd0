"""Measure the CPU time of each command, as a process of its own, and fail if one is above the goal."""

import os
import pty
import resource
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.cluster import Cluster
from tests.support.commands import new_cluster, prepared

ROUNDS = 2
#: the goal in seconds, whether the cluster has TLS, and whether the output goes to a terminal
COLUMNS = {"piped": (0.25, False, False), "TLS": (0.25, True, False), "terminal": (0.4, True, True)}
LIBRARIES = "import click, grpc, msgspec"  #: shows the speed of the machine


def cpu_s(cluster: Cluster, command: list[str], terminal: bool, stdin: str = "", code: int = 0) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    environment = os.environ | cluster.client_environment() | {"TERM": "xterm", "COLUMNS": "120"}
    reader, writer = pty.openpty() if terminal else os.pipe()
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=writer, stderr=writer, env=environment, cwd=cluster.directory
    ) as process:
        os.close(writer)
        assert process.stdin is not None
        with process.stdin:
            process.stdin.write(stdin.encode())
        output = b""
        with suppress(OSError):  # a terminal reports its end as an error
            while data := os.read(reader, 1 << 16):
                output += data
    os.close(reader)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    assert process.returncode == code, (command, output)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def measure(tls: bool, terminal: bool) -> dict[str, float]:
    with TemporaryDirectory() as directory, new_cluster(Path(directory), tls=tls) as cluster:
        alone_s = cpu_s(cluster, [sys.executable, "-c", LIBRARIES], terminal)
        times = {"(python, click, grpc and msgspec alone)": alone_s}
        for line, args in prepared(cluster):
            if tls or not line.text.startswith(("token create e9", "cert")):
                command = [sys.executable, "-m", "tiflow", *args]
                times[line.text] = cpu_s(cluster, command, terminal, line.stdin or "", line.code)
        return times


def main() -> int:
    rounds = {name: [measure(tls, terminal) for _ in range(ROUNDS)] for name, (_, tls, terminal) in COLUMNS.items()}
    print(f"{'CPU s, best of ' + str(ROUNDS):<60}" + "".join(f"{name:>10}" for name in COLUMNS))
    misses = 0
    for text in rounds["TLS"][0]:
        row = f"{text:<60}"
        for name, (goal_s, _, _) in COLUMNS.items():
            best_s = min(one.get(text, 0.0) for one in rounds[name])
            misses += best_s > goal_s
            row += f"{best_s:9.3f}{'!' if best_s > goal_s else ' '}"
        print(row)
    print(f"{misses} times are above their goals (!)")
    return int(misses > 0)


if __name__ == "__main__":
    sys.exit(main())
