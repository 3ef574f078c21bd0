"""Demo: count the primes below two million, while the leader and an executor are killed.

This program starts `tiflow dev` (three masters, two executors), and one task for each range of numbers. While the
tasks run, it kills the leader and then an executor with SIGKILL. It exits with 0 only if the sum of the results is
the known answer, and the cluster has recorded exactly one result for each task.

The results are small, so the masters store them, and they survive the executor. In a map, a result of more than
256 bytes would stay on its executor, and be computed again after the kill; see docs/concepts/guarantees.md.
"""

import json
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

from rich.console import Console

import tiflow

ROOT = Path(__file__).resolve().parent.parent
START_S_MAX = 120.0  #: a busy machine can take this long
LIMIT = 2_000_000
KNOWN_ANSWER = 148_933  #: the number of primes below LIMIT
TASKS = 200
NUMBERS_PER_TASK = LIMIT // TASKS

console = Console(highlight=False, width=110)


@tiflow.task
def count_primes(start: int) -> int:
    return sum(is_prime(number) for number in range(start, start + NUMBERS_PER_TASK))


def is_prime(number: int) -> bool:
    divisors = range(2, math.isqrt(number) + 1)
    return number > 1 and all(number % divisor for divisor in divisors)


class Timeline:
    """Prints events with the seconds since the start."""

    def __init__(self) -> None:
        self.started_s = time.monotonic()

    def print(self, text: str) -> None:
        console.print(f"[dim]{time.monotonic() - self.started_s:6.2f} s[/dim]  {text}")


def main() -> int:
    console.print(f"This demo counts the prime numbers below {LIMIT:,} on a local cluster.")
    console.print("It kills two of the cluster's processes on purpose, to show that the job still finishes.\n")
    timeline = Timeline()
    directory = Path(tempfile.mkdtemp(prefix="tiflow-demo-"))
    code = 1
    try:
        process, cluster = start_cluster(directory)
        try:
            timeline.print("started three masters, which schedule tasks, and two executors, which run them")
            code = run(timeline, cluster)
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(30)
    finally:
        if code:
            console.print(f"The logs of the cluster are in {directory}")
        else:
            shutil.rmtree(directory)
    return code


def run(timeline: Timeline, cluster: dict[str, Any]) -> int:
    with tiflow.connect(cluster["master_addrs"]) as client:
        job = count_primes.options(id="primes").start_map(range(0, LIMIT, NUMBERS_PER_TASK))
        timeline.print(f"started a job of {TASKS} tasks, each of which checks {NUMBERS_PER_TASK:,} numbers")
        primes = 0
        for done, count in enumerate(job.results(ordered=False), start=1):
            primes += count
            if done == TASKS // 4:
                timeline.print(f"{done} tasks are done; {kill_leader(client)}")
            if done == TASKS // 2:
                timeline.print(f"{done} tasks are done; {kill_executor(cluster)}")
        timeline.print(f"all {TASKS} tasks are done")
        return check_result(job, primes)


def check_result(job: "tiflow.Job[Any]", primes: int) -> int:
    """Print the checks and the conclusion, and return the exit code of the demo."""
    successes, restarted = count_attempts(job)
    checks = {
        f"the tasks found {primes:,} primes, and the known answer is {KNOWN_ANSWER:,}": primes == KNOWN_ANSWER,
        f"each of the {TASKS} tasks has exactly one result": successes == Counter(range(TASKS)),
    }
    console.print()
    for text, holds in checks.items():
        verdict = "[green]ok[/green]" if holds else "[red]WRONG[/red]"
        console.print(f"  {verdict}  {text}")
    if not all(checks.values()):
        return 1

    console.print("\nAnother master took over as the leader, and the other executor finished the work.")
    if restarted:
        console.print(f"The kills interrupted {restarted} of the {TASKS} tasks, which tiflow then started again.")
    console.print("[bold green]The job survived both kills, and its result is correct.[/bold green]")
    return 0


def count_attempts(job: "tiflow.Job[Any]") -> tuple[Counter[int], int]:
    """Return how often each task has succeeded, and how many tasks needed more than one attempt."""
    successes: Counter[int] = Counter()
    restarted = 0
    for ended in job.history(ends=True).ends:
        if ended.outcome != "succeeded":
            continue
        indexes = range(ended.start, ended.stop)
        successes.update(indexes)
        if ended.attempt > 1:
            restarted += len(indexes)
    return successes, restarted


def kill_leader(client: "tiflow.Client") -> str:
    leader = next(master for master in client.admin.raft_status() if master.role == "leader")
    os.kill(leader.pid, signal.SIGKILL)
    return f"[bold]killed the leader, master {leader.name}[/bold] (kill -9 {leader.pid})"


def kill_executor(cluster: dict[str, Any]) -> str:
    executor = cluster["executors"][0]
    os.kill(executor["pid"], signal.SIGKILL)
    return f"[bold]killed executor {executor['name']}[/bold] (kill -9 {executor['pid']})"


def start_cluster(directory: Path) -> tuple[subprocess.Popen[bytes], dict[str, Any]]:
    """Start `tiflow dev`. Returns the process and the contents of its dev.json."""
    size = ["--masters", "3", "--executors", "2"]
    data_dir = directory / "cluster"
    with open(directory / "dev.log", "wb") as log:  # the command reports each call, which would bury the timeline
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "tiflow", "dev", *size, "--data-dir", str(data_dir), "--port-base", "0"],
            cwd=ROOT,
            stdout=subprocess.DEVNULL,
            stderr=log,
        )
    description = data_dir / "dev.json"
    deadline_s = time.monotonic() + START_S_MAX
    while not description.exists():
        if (code := process.poll()) is not None:
            raise SystemExit(f"tiflow dev exited with code {code}")
        if time.monotonic() > deadline_s:
            process.kill()
            raise SystemExit(f"tiflow dev did not start within {START_S_MAX:.0f} s")
        time.sleep(0.05)
    cluster: dict[str, Any] = json.loads(description.read_text())
    return process, cluster


if __name__ == "__main__":
    sys.exit(main())
