"""Measures three masters with many ended jobs and many simulated executors, and fails if they miss a goal.

python -m bench.scale                  # the whole table; needs 5 GB of disk
python -m bench.scale 100000x10        # jobs x executors
"""

import argparse
import os
import random
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median

import tiflow
from bench import MISSED_GOAL
from bench.processes import cpu_s
from bench.scale import history, lag
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.support.many_executors import simulated

SIZES = ("1000x1", "10000x10", "100000x100", "1000000x10", "1000000x1000")
SUBMITTERS, LISTERS = 20, 20
IDLE_S_MAX = 10
STATES = ("", "succeeded", "failed", "canceled", "running")
#: heading, the value above which the run fails, explanation
COLUMNS = (
    ("jobs", None, "that have ended before the run"),
    ("executors", None, "simulated, each with its own session"),
    ("idle CPU %", 10, "of one core, in the leader"),
    ("page ms", 50, "the slowest kind of page of 100 jobs, by state and depth, at the client; median of 5"),
    ("jobs/s", None, "submitted during the load, as are the next columns"),
    ("pages/s", None, f"listed by {LISTERS} clients"),
    ("CPU %", None, "of one core, in the leader"),
    ("lag p99 ms", 20, "delay of a timer in the leader's event loop"),
    ("lag max ms", None, "the same"),
    ("place p99 ms", None, "from the submission of a job to the placement of its task, in the log"),
    ("elections", 0, "new terms"),
    ("MB", 300, "highest resident memory of a master"),
    ("restart s", 5, "from the start of the killed leader's process until it has applied the whole log"),
    ("lost leases", 0, "during the whole run; a busy machine can starve the simulated executors"),
)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("sizes", nargs="*", type=size, default=list(map(size, SIZES)), metavar="JOBSxEXECUTORS")
    parser.add_argument("--seconds", type=float, default=30, help="duration of the load (default: 30)")
    parser.add_argument("--jobs-per-s", type=float, default=200, help="default: 200")
    parser.add_argument("--pages-per-s", type=float, default=40, help="default: 40")
    parser.add_argument("--niceness", type=int, default=10, help="of the simulated executors (default: 10)")
    options, missed = parser.parse_args(), False
    print("".join(f"{heading:>{width(heading)}} " for heading, _, _ in COLUMNS), flush=True)
    for jobs, executors in options.sizes:
        for (heading, most, _), value in zip(COLUMNS, measure(jobs, executors, options), strict=True):
            is_missed = (
                value < 0.95 * options.jobs_per_s if heading == "jobs/s" else most is not None and value > most
            )
            missed |= is_missed
            print(f"{value:{width(heading)},.{int(isinstance(value, float))}f}", end="!" if is_missed else " ")
        print(flush=True)
    print("\n! marks a missed goal." if missed else "")
    for heading, most, text in COLUMNS:
        print(f"{heading:>13}: {text}" + ("" if most is None else f" (goal: at most {most})"))
    return MISSED_GOAL if missed else 0


def size(text: str) -> tuple[int, int]:
    jobs, executors = map(int, text.split("x"))
    if jobs < 1 or executors < 1:
        raise ValueError(text)
    return jobs, executors


def width(heading: str) -> int:
    return 9 if heading == "jobs" else max(len(heading), 4) + 1


def measure(jobs: int, executors: int, options: argparse.Namespace) -> list[float]:
    """Return a row of the table."""
    patches = {name: f"from bench.scale import lag; lag.install('{name}.lag')" for name in ("m1", "m2", "m3")}
    # with variables of their own, processes are not forked: they load their modules, as those of users do
    cluster = Cluster(masters=3, executors=0, patches=patches, env={"BENCH": "scale"})
    history.write({address: cluster.data_dir(name) / "raft" for name, address in cluster.addresses.items()}, jobs)
    os.sync()
    with cluster, simulated(cluster, executors, options.niceness) as lost_leases:
        leader = cluster.wait_leader()
        client, pid, term = (
            tiflow.connect(cluster.addresses[leader]),
            cluster.pid(leader),
            cluster.status()[leader].term,
        )
        assert client.job(history.job_id(jobs // 2)).info().ended
        idle_s = min(IDLE_S_MAX, options.seconds)
        time.sleep(idle_s / 2)
        idle = cpu_percent(pid, partial(time.sleep, idle_s))
        depths = (0, *(history.FIRST_UID + jobs * tenths // 10 for tenths in (1, 5, 9)))
        pages = [partial(client.jobs, state=state, before_uid=uid) for state in STATES for uid in depths]
        page_ms = max(median(duration_s(page) for _ in range(5)) for page in pages) * 1_000
        (lags := cluster.directory / f"{leader}.lag").touch()
        counts: list[int] = []
        busy = cpu_percent(pid, lambda: counts.extend(load(client, pages, options)))
        eventually(lambda: lag.read(lags))  # the leader writes them in batches
        lags_ms = [lag_s * 1_000 for lag_s in lag.read(lags)]
        eventually(lambda: leader_overview(client).jobs.keys() <= {"succeeded", "failed"}, within_s=60)
        assert sum(leader_overview(client).jobs.values()) == jobs + counts[0], "jobs were lost or doubled"
        place_ms = p99([job.started_at_ms - job.submitted_at_ms for job in client.jobs(limit=min(counts[0], 1_000))])
        elections = max(master.term for master in cluster.status().values()) - term
        memory = max(peak_mb(cluster.pid(name)) for name in cluster.masters)
        rates = [round(count / options.seconds) for count in counts]
        row = [jobs, executors, idle, page_ms, *rates, round(busy), p99(lags_ms), round(max(lags_ms)), place_ms]
        row += [elections, memory, restart_s(cluster, leader)]
    return [*row, len(lost_leases)]


def load(client: tiflow.Client, pages: list[Callable[[], object]], options: argparse.Namespace) -> list[int]:
    """Submit and list jobs at the given rates. Return how many jobs and pages there were."""
    until_s = time.monotonic() + options.seconds

    def repeat(call: Callable[[], object], per_s: float) -> int:
        due_s, count = time.monotonic() + random.random() / per_s, 0
        while max(due_s, time.monotonic()) < until_s:
            time.sleep(max(0, due_s - time.monotonic()))
            call()
            due_s, count = due_s + 1 / per_s, count + 1
        return count

    with ThreadPoolExecutor(SUBMITTERS + LISTERS) as pool:
        submit, read = partial(start_command, client, ["true"]), lambda: random.choice(pages)()
        jobs = pool.map(repeat, [submit] * SUBMITTERS, [options.jobs_per_s / SUBMITTERS] * SUBMITTERS)
        listed = pool.map(repeat, [read] * LISTERS, [options.pages_per_s / LISTERS] * LISTERS)
        return [sum(jobs), sum(listed)]


def restart_s(cluster: Cluster, name: str) -> float:
    applied = cluster.status()[name].applied_index
    cluster.kill(name)
    cluster.wait_leader(other_than=name)
    began_s = time.monotonic()
    cluster.restart(name)

    def has_caught_up() -> bool:
        with suppress(KeyError):
            return cluster.status()[name].applied_index >= applied
        return False

    eventually(has_caught_up, within_s=120)
    return time.monotonic() - began_s


def duration_s(call: Callable[[], object]) -> float:
    began_s = time.monotonic()
    call()
    return time.monotonic() - began_s


def cpu_percent(pid: int, call: Callable[[], object]) -> float:
    before_s, took_s = cpu_s([pid]), duration_s(call)
    return (cpu_s([pid]) - before_s) / took_s * 100


def peak_mb(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) * 1_024 // 1_000_000


def p99(values: list[float]) -> float:
    return sorted(values)[len(values) * 99 // 100]


if __name__ == "__main__":
    sys.exit(main())
