"""The measurements. Each waits until all its tasks have run, so that the next one finds an idle cluster."""

import random
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import accumulate
from pathlib import Path

from bench import processes
from bench.production.clients import Clients, Load
from bench.production.system import SLOTS, System, imports_by_node
from bench.production.work import STEPS, Mark
from bench.trials import Figures

CLIENTS = 16
LOOPING_CLIENTS = 10
WEB_CLIENTS = 100
ARRIVALS_PER_S = 200
TASK_S = 0.1  #: the duration of the tasks in `steady` and `slots`
LONG_S, SHORT_S = 1.0, 0.02  #: the durations in `flood`; other tasks return at once


class Bench:
    """A system with warm workers and clients. `scale` multiplies the duration of each measurement."""

    def __init__(self, system: System, scale: float) -> None:
        self._system = system
        self._scale = scale
        self._clients = Clients(system, CLIENTS)
        if system.prefetch:
            with self._blocked_slots():
                pass

    def burst(self) -> Figures:
        return {"burst_per_s": self._loop_rate(Load(), 1.5)}

    def ids(self) -> Figures:
        return {"ids_per_s": self._loop_rate(Load(method="start_with_id"), 1.5)}

    def results(self) -> Figures:
        self._loop_rate(Load("render", "call"), 0.2)
        return {"results_per_s": self._loop_rate(Load("render", "call"), 2)}

    def loop(self) -> Figures:
        load = Load()
        took_s = self._clients.loop(load, 1, self._scale)
        load.marks(len(took_s))
        return {"loop_per_s": len(took_s) / sum(took_s)}

    def many(self) -> Figures:
        load = Load(method="start_many", batch=round(1_000 * self._scale))
        (took_s,) = self._clients.send(load, [0])
        return {"many_per_s": load.batch / took_s, "many_run_per_s": rate(load.marks(load.batch))}

    def steady(self) -> Figures:
        return self._arrivals("steady", self._clients, Load(duration_s=TASK_S))

    def web(self) -> Figures:
        with closing(Clients(self._system, WEB_CLIENTS)) as clients:
            # During its first requests, a forked client copies its parent's memory, which would dominate the figures.
            self._arrivals("warm-up", clients, Load())
            return self._arrivals("web", clients, Load())

    def slots(self) -> Figures:
        load = Load(duration_s=TASK_S)
        count = max(5 * SLOTS, round(15 * SLOTS * self._scale))
        with self._blocked_slots():
            self._clients.send(load, [0] * count)
        return {"busy_percent": busy_percent(load.marks(count))}

    def flood(self) -> Figures:
        long, short = Load("export", duration_s=LONG_S), Load(duration_s=SHORT_S)
        count = max(2 * SLOTS, round(5 * SLOTS * self._scale))
        with self._blocked_slots():
            self._clients.send(long, [0] * count)
            self._clients.send(short, [0] * count)
            opened_s = time.monotonic()
        ended_s = [mark.ended_s - opened_s for mark in short.marks(count)]
        long.marks(count)
        return {"flood_p50_ms": percentile_ms(ended_s, 50)}

    def workflows(self) -> Figures:
        self._loop_rate(Load("fulfill", "call"), 0.5, STEPS)
        per_s = self._loop_rate(Load("fulfill", "call"), 2, STEPS)
        took_s = self._clients.loop(Load("fulfill", "call"), 1, self._scale)
        return {"workflows_per_s": per_s, "workflow_ms": percentile_ms(took_s, 50)}

    def large(self) -> Figures:
        with self._blocked_slots():
            pids = [pid for node in self._system.node_pids() for pid in processes.tree(node)]
            slot_mib = processes.memory_mib(pids) / SLOTS
        return {"slot_mib": slot_mib, "imports": max(imports_by_node())}

    def _loop_rate(self, load: Load, seconds: float, tasks_per_job: int = 1) -> float:
        began_s = time.monotonic()
        jobs = len(self._clients.loop(load, LOOPING_CLIENTS, seconds * self._scale))
        answered_s = time.monotonic()  # A result arrives after its task has ended, whereas a start returns before.
        ended_s = max(mark.ended_s for mark in load.marks(jobs * tasks_per_job))
        return jobs / (max(answered_s, ended_s) - began_s)

    def _arrivals(self, name: str, clients: Clients, load: Load) -> Figures:
        rng = random.Random(1)  # All systems get the same arrivals.
        gaps_s = [rng.expovariate(ARRIVALS_PER_S) for _ in range(round(3 * self._scale * ARRIVALS_PER_S))]
        took_s = clients.send(load, list(accumulate(gaps_s, initial=time.monotonic() + 0.1)))
        marks = load.marks(len(took_s))
        sent_s = [mark.sent_s for mark in marks]
        waited_s = [mark.began_s - mark.sent_s for mark in marks]
        figures: Figures = {f"{name}_per_s": len(gaps_s) / (max(sent_s) - min(sent_s))}
        for percent in 50, 99:
            figures[f"{name}_p{percent}_ms"] = percentile_ms(took_s, percent)
            figures[f"{name}_begin_p{percent}_ms"] = percentile_ms(waited_s, percent)
        return figures

    @contextmanager
    def _blocked_slots(self) -> Iterator[None]:
        load = Load("block")
        count = SLOTS * self._system.prefetch  # With fewer tasks, one node could reserve those that another needs.
        self._clients.send(load, [0] * count)
        load.marks(SLOTS)
        yield
        Path(f"{load.file}.go").touch()
        load.marks(count)


#: These run in this order. Workflows are last on their cluster, because they can leave additional workers behind.
MEASUREMENTS = ("burst", "ids", "loop", "web", "many", "steady", "slots", "flood", "results", "workflows", "large")


def rate(marks: list[Mark]) -> float:
    """Return the tasks per second, from the first request to the end of the last task."""
    return len(marks) / (max(mark.ended_s for mark in marks) - min(mark.sent_s for mark in marks))


def percentile_ms(seconds: list[float], percent: int) -> float:
    return 1_000 * sorted(seconds)[len(seconds) * percent // 100]


def busy_percent(marks: list[Mark]) -> float:
    """Return the use of the slots while a queue drains, without the first 10 % and the last 20 % of the queue."""
    beginnings_s = sorted(mark.began_s for mark in marks)
    from_s = beginnings_s[len(marks) // 10]
    until_s = beginnings_s[len(marks) * 8 // 10]
    busy_s = sum(max(0, min(mark.ended_s, until_s) - max(mark.began_s, from_s)) for mark in marks)
    return 100 * busy_s / SLOTS / (until_s - from_s)
