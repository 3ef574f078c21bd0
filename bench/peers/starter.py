"""Client processes that start tasks and do not wait for their results, like the processes of a web server.

The arguments of this program are the adapter as MODULE:CLASS, the address of the system, the file that counts the
tasks, and the number of processes. Each line on stdin is a number of tasks that each process starts.
"""

import multiprocessing
import pkgutil
import subprocess
import sys
from multiprocessing.connection import Connection
from pathlib import Path

from bench import processes
from bench.peers.system import START_S_MAX, System, wait_until


class Starters:
    """Runs this program. `tally` is a new file."""

    def __init__(self, adapter: type[System], address: str, tally: Path, count: int) -> None:
        self._tally = tally
        self._count = count
        tally.touch()
        name = f"{adapter.__module__}:{adapter.__name__}"
        argv = [sys.executable, "-m", __name__, name, address, tally, str(count)]
        self._parent = subprocess.Popen(argv, stdin=subprocess.PIPE, text=True)

    def run(self, tasks: int) -> None:
        """Start tasks, and wait until they have run. Their number is a multiple of the number of processes."""
        tally = self._tally
        expected = tally.stat().st_size + tasks
        print(tasks // self._count, file=self._parent.stdin, flush=True)
        wait_until(lambda: tally.stat().st_size >= expected, START_S_MAX, every_s=0.01)
        assert tally.stat().st_size == expected, f"{tally.stat().st_size} tasks ran instead of {expected}"

    def stop(self) -> None:
        processes.kill(processes.tree(self._parent.pid))
        self._parent.wait()


def _start_tasks(adapter: type[System], address: str, path: str, counts: Connection) -> None:
    start = adapter.starter(address)
    while True:
        for _ in range(counts.recv()):
            start(path)


def main(name: str, address: str, path: str, count: str) -> None:
    adapter = pkgutil.resolve_name(name)  # once for all processes, because some imports take seconds
    forking = multiprocessing.get_context("fork")
    pipes = [forking.Pipe(duplex=False) for _ in range(int(count))]
    for receiver, _ in pipes:
        forking.Process(target=_start_tasks, args=(adapter, address, path, receiver), daemon=True).start()
    for line in sys.stdin:
        for _, sender in pipes:
            sender.send(int(line))


if __name__ == "__main__":
    main(*sys.argv[1:])
