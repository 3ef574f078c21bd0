"""Takes the same figures from the new and the old cluster.

The speed of a machine drifts, so the clusters either are measured at the same time, or take turns.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from bench import processes
from bench.aged.shop import EXECUTOR, Shop
from tests.support.old_cluster.originals import APP
from tiflow.master.blobs.pace import RECOVERY_S

Samples = dict[str, dict[str, list[float]]]  #: by the row of the report, and then by "new" and "old"

WARM_UP_S_MAX = 5.0  #: of a load, until its first jobs are archived and make others expire
PAGE_ROUNDS = 5  #: for each round
PAGE_PAUSE_SHARE = 1 / 60  #: of `Options.seconds`
QUIET_S_MAX = 5.0
QUIET_SHARE = 0.2  #: of a core. A cluster that uses more without any jobs is still busy with its start


class Options(NamedTuple):
    seconds: float  #: of each turn of a load. The clusters are idle for twice as long
    rounds: int
    settle_s: float


class Comparison:
    def __init__(self, shops: dict[str, Shop], options: Options, report: Callable[[str], None]) -> None:
        self._shops = shops
        self._options = options
        self._report = report
        self.samples: Samples = defaultdict(lambda: defaultdict(list))

    def _add(self, row: str, name: str, value: float) -> None:
        self.samples[row][name].append(value)

    def _turns(self, rounds: int, what: str = "") -> Iterator[tuple[str, Shop]]:
        """Yield each cluster once in each round, and reverse their order after each round."""
        order = list(self._shops.items())
        for number in range(1, rounds + 1):
            for name, shop in order:
                if what:
                    self._report(f"{what}: {name} cluster, round {number} of {rounds}")
                yield name, shop
            order.reverse()

    def _settle(self, shop: Shop, within_s: float) -> None:
        """Wait until a cluster has finished the work that follows a start, or until the time is over."""
        until_s, step_s = time.monotonic() + within_s, min(QUIET_S_MAX, self._options.seconds / 2)
        while time.monotonic() < until_s:
            before_s = sum(shop.cpu_s().values())
            time.sleep(step_s)
            if sum(shop.cpu_s().values()) - before_s < QUIET_SHARE * step_s:
                return

    def warm_up(self) -> None:
        for name, shop in self._turns(1, "waiting until it is quiet"):
            began_s = time.monotonic()
            shop.call("send")
            shop.call("render")
            self._wait_for_blobs(shop)
            self._settle(shop, self._options.settle_s)
            self._add("settle_s", name, time.monotonic() - began_s)
            self._add("start_cpu_s", name, shop.cpu_s()[shop.leader()])

    def _wait_for_blobs(self, shop: Shop) -> None:
        """Wait until the leader has learned about all blobs. It rests at first, so a quiet leader may not be done."""
        until_s, before = time.monotonic() + self._options.settle_s, None
        while time.monotonic() < until_s:
            known = shop.known_data_bytes()
            if known is not None and known == before:
                return
            before = known
            time.sleep(QUIET_S_MAX if known is None else min(RECOVERY_S, self._options.settle_s))

    def idle(self) -> None:
        duration_s = 2 * self._options.seconds
        self._report(f"idle: both clusters, for {duration_s:g} s")
        before = {name: shop.cpu_s() for name, shop in self._shops.items()}
        time.sleep(duration_s)
        for name, shop in self._shops.items():
            used = {one: 100 * (cpu_s - before[name][one]) / duration_s for one, cpu_s in shop.cpu_s().items()}
            self._add("idle_executor", name, used.pop(EXECUTOR))
            self._add("idle_leader", name, used.pop(shop.leader()))
            self._add("idle_follower", name, max(used.values()))

    def load(self) -> None:
        seconds = self._options.seconds
        for name, shop in self._turns(self._options.rounds, "load"):
            with shop.load() as finished:
                time.sleep(min(WARM_UP_S_MAX, seconds))
                before, jobs_before = shop.cpu_s(), finished()
                time.sleep(seconds)
                used_ms = {one: 1_000 * (cpu_s - before[one]) for one, cpu_s in shop.cpu_s().items()}
                jobs = max(1, finished() - jobs_before)
            self._add("jobs_per_s", name, jobs / seconds)
            self._add("job_cpu_ms", name, sum(used_ms.values()) / jobs)
            self._add("job_leader_ms", name, used_ms[shop.leader()] / jobs)
            self._add("job_executor_ms", name, used_ms[EXECUTOR] / jobs)

    def snapshot(self) -> None:
        """A large state is rarely saved, so the load alone would not show whether a snapshot stalls a master."""
        for name, shop in self._turns(1, "snapshots under load"):
            with shop.load():
                began_s = time.monotonic()
                shop.write_snapshots()
                self._add("snapshot_s", name, (time.monotonic() - began_s) / len(shop.cluster.masters))

    def pages(self) -> None:
        self._report("pages")
        for name, shop in self._turns(PAGE_ROUNDS * self._options.rounds):
            shop.call()  # A change and a pause keep the masters from repeating a cached answer.
            time.sleep(PAGE_PAUSE_SHARE * self._options.seconds)
            pages = {
                "dashboard_ms": partial(shop.open_dashboard, shop.leader()),
                "list_ms": shop.list_jobs,
                "failures_ms": partial(shop.list_jobs, function=f"{APP}/refund", state="failed"),
            }
            for row, read in pages.items():
                began_s = time.perf_counter()
                with shop.counting_failure(row):
                    read()
                self._add(row, name, 1_000 * (time.perf_counter() - began_s))

    def before_faults(self) -> None:
        """Record what a killed process would lose or distort."""
        for name, shop in self._shops.items():
            masters = [shop.cluster.pid(master) for master in shop.cluster.masters]
            self._add("elections", name, shop.elections())
            self._add("executor_mib", name, processes.peak_mib(shop.cluster.pid(EXECUTOR)))
            self._add("master_mib", name, max(map(processes.rss_mb, masters)))
            self._add("master_peak_mib", name, max(map(processes.peak_mib, masters)))

    def restart(self) -> None:
        for name, shop in self._turns(self._fault_rounds, "restart of the executor"):
            self._add("executor_restart_s", name, shop.restart_executor())
            self._settle(shop, self._options.seconds / 5)

    def failover(self) -> None:
        for name, shop in self._turns(self._fault_rounds, "killed leader"):
            result_s, restart_s = shop.kill_leader()
            self._add("failover_s", name, result_s)
            self._add("master_restart_s", name, restart_s)
            self._settle(shop, self._options.seconds / 5)

    @property
    def _fault_rounds(self) -> int:
        return 2 * self._options.rounds - 1

    def count_failures(self) -> None:
        for name, shop in self._shops.items():
            self._add("lost_leases", name, shop.lost_leases())
            self._add("failed_calls", name, len(shop.failed_calls))
            for error in shop.failed_calls[:3]:
                self._report(f"a call has failed on the {name} cluster: {error}")


#: The measurements that can be selected, in the order in which they run
WITHOUT_FAULTS = {
    "idle": Comparison.idle,
    "load": Comparison.load,
    "snapshot": Comparison.snapshot,
    "pages": Comparison.pages,
}
WITH_FAULTS = {"restart": Comparison.restart, "failover": Comparison.failover}
MEASUREMENTS = (*WITHOUT_FAULTS, *WITH_FAULTS)


def measure(
    shops: dict[str, Shop], selected: Sequence[str], options: Options, report: Callable[[str], None]
) -> Samples:
    comparison = Comparison(shops, options, report)
    with shops["new"].long_task(), shops["old"].long_task():
        comparison.warm_up()
        for name, run in WITHOUT_FAULTS.items():
            if name in selected:
                run(comparison)
    comparison.before_faults()
    for name, run in WITH_FAULTS.items():
        if name in selected:
            run(comparison)
    comparison.count_failures()
    return comparison.samples
