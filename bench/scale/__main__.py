"""Measures three masters with many simulated executors, and fails if they miss a goal.

python -m bench.scale        # the whole table
python -m bench.scale 100    # the number of executors
"""

import argparse
import random
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import tiflow
from bench import MISSED_GOAL
from bench.processes import cpu_s, peak_mib
from bench.restarts import restart_leader_s
from bench.scale import lag
from tests.support.calls import start_command
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.support.many_executors import simulated

SIZES = (1, 10, 100, 1_000)
SUBMITTERS, LISTERS = 20, 20
IDLE_S_MAX = 10
STATES = ("", "succeeded", "failed", "canceled", "running")
#: heading, the value above which the run fails, explanation
COLUMNS = (
    ("executors", None, "simulated, each with its own session"),
    ("idle CPU %", 10, "of one core, in the leader"),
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
    parser.add_argument("sizes", nargs="*", type=size, default=SIZES, metavar="EXECUTORS")
    parser.add_argument("--seconds", type=float, default=30, help="duration of the load (default: 30)")
    parser.add_argument("--jobs-per-s", type=float, default=200, help="default: 200")
    parser.add_argument("--pages-per-s", type=float, default=40, help="default: 40")
    parser.add_argument("--niceness", type=int, default=10, help="of the simulated executors (default: 10)")
    options, missed = parser.parse_args(), False
    print("".join(f"{heading:>{width(heading)}} " for heading, _, _ in COLUMNS), flush=True)
    for executors in options.sizes:
        for (heading, most, _), value in zip(COLUMNS, measure(executors, options), strict=True):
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


def size(text: str) -> int:
    executors = int(text)
    if executors < 1:
        raise ValueError(text)
    return executors


def width(heading: str) -> int:
    return max(len(heading), 4) + 1


def measure(executors: int, options: argparse.Namespace) -> list[float]:
    """Return a row of the table."""
    patches = {name: f"from bench.scale import lag; lag.install('{name}.lag')" for name in ("m1", "m2", "m3")}
    # with variables of their own, processes are not forked: they load their modules, as those of users do
    cluster = Cluster(masters=3, executors=0, patches=patches, env={"BENCH": "scale"})
    with cluster, simulated(cluster, executors, options.niceness) as lost_leases:
        leader = cluster.wait_leader()
        client, pid, term = (
            tiflow.connect(cluster.addresses[leader]),
            cluster.pid(leader),
            cluster.status()[leader].term,
        )
        idle_s = min(IDLE_S_MAX, options.seconds)
        time.sleep(idle_s / 2)
        idle = cpu_percent(pid, partial(time.sleep, idle_s))
        pages = [partial(client.jobs, state=state) for state in STATES]
        (lags := cluster.directory / f"{leader}.lag").touch()
        counts: list[int] = []
        busy = cpu_percent(pid, lambda: counts.extend(load(client, pages, options)))
        eventually(lambda: lag.read(lags))  # the leader writes them in batches
        lags_ms = [lag_s * 1_000 for lag_s in lag.read(lags)]
        eventually(lambda: leader_overview(client).jobs.keys() <= {"succeeded", "failed"}, within_s=60)
        assert sum(leader_overview(client).jobs.values()) == counts[0], "jobs were lost or doubled"
        place_ms = p99([job.started_at_ms - job.submitted_at_ms for job in client.jobs(limit=min(counts[0], 1_000))])
        elections = max(master.term for master in cluster.status().values()) - term
        memory = round(max(peak_mib(cluster.pid(name)) for name in cluster.masters) * 2**20 / 1e6)
        rates = [round(count / options.seconds) for count in counts]
        row = [executors, idle, *rates, round(busy), p99(lags_ms), round(max(lags_ms)), place_ms]
        row += [elections, memory, restart_leader_s(cluster)]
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


def duration_s(call: Callable[[], object]) -> float:
    began_s = time.monotonic()
    call()
    return time.monotonic() - began_s


def cpu_percent(pid: int, call: Callable[[], object]) -> float:
    before_s, took_s = cpu_s([pid]), duration_s(call)
    return (cpu_s([pid]) - before_s) / took_s * 100


def p99(values: list[float]) -> float:
    return sorted(values)[len(values) * 99 // 100]


if __name__ == "__main__":
    sys.exit(main())
