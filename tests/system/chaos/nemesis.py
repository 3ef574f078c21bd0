"""Decides which faults are injected, and for how long."""

import random
import time
from collections import Counter
from itertools import cycle, product

from rich.console import Console

from tests.support.cluster import Cluster, eventually
from tests.support.network import can_lose
from tests.system.chaos.faults import EXECUTORS, Fault, Faults, Hardware
from tests.system.chaos.patience import PATIENCE_S, UNANSWERED
from tests.system.chaos.pauses import PauseMeter
from tests.system.chaos.record import LEASE_S, LONG_LEASE_S, Outage
from tiflow.rpc.api.cluster import RaftStatus
from tiflow.rpc.to_masters import MasterChannel

#: the range of the duration of each kind of outage
OUTAGES_S = {"brief": (0.5, 2.0), "medium": (LEASE_S + 1, LEASE_S + 6), "long": (LONG_LEASE_S + 1, LONG_LEASE_S + 5)}
PAIRS_S = [OUTAGES_S["brief"], OUTAGES_S["medium"], OUTAGES_S["medium"]]  #: two of three outlast a lease
CALM_S = (1.5, 3.0)  #: the time between the first start after a repair and the next fault

console = Console(highlight=False, markup=False, soft_wrap=True)


class Nemesis:
    def __init__(self, cluster: Cluster, hardware: Hardware, seed: int) -> None:
        self._cluster = cluster
        self._random = random.Random(seed)
        self._client = cluster.client(timeout=60.0)
        self.faults = Faults(cluster, hardware, self._random)
        self.pauses = PauseMeter(cluster)
        self._allowed = self.faults.all
        self._remaining: list[Fault] = []
        self.outages: list[Outage] = []
        outages = list(product(("killed", "frozen"), OUTAGES_S))
        self._random.shuffle(outages)
        self._outage_kinds = cycle(outages)
        self.injected: Counter[str] = Counter()
        if not can_lose():
            console.print("iptables is not installed: no packet loss is injected")

    def stop_restarts(self) -> None:
        """Inject no more faults that restart a process, and thereby hide its leaks of memory and descriptors."""
        self._allowed = [fault for fault in self.faults.all if fault not in self.faults.restarting]
        self._outage_kinds = cycle(product(("frozen",), OUTAGES_S))
        if all(_name(fault) in self.injected for fault in self.faults.all):  # even a short run tries each fault once
            self._remaining = [fault for fault in self._remaining if fault in self._allowed]

    def two_faults(self) -> None:
        """Inject any two faults, and repair them."""
        first = self._draw()
        while (second := self._draw()) == first:
            pass
        descriptions = []
        for fault in sorted((first, second), key=lambda fault: fault not in self.faults.of_tasks):
            descriptions.append(self._announce(_name(fault), fault()))
            time.sleep(self._random.choice([0, 0.3, 1.5]))
        time.sleep(
            max(self._random.uniform(*self._random.choice(PAIRS_S)), self.faults.hold_until_s - time.monotonic())
        )
        self._repair(" + ".join(descriptions))

    def expire_lease(self, executor: str) -> None:
        """Cut off an executor from healthy masters, until they have given its attempts to the other one."""
        description = self._announce("expire_lease", f"{self.faults.isolate(executor)} while it runs long calls")
        time.sleep(2 * LEASE_S)
        self._repair(description)

    def outage(self) -> None:
        """Take all masters away, and wait until the cluster is whole again."""
        how, length = next(self._outage_kinds)
        seconds = self._random.uniform(*OUTAGES_S[length])
        description = self._announce(f"{length}_outage_{how}", f"all masters are {how} for {seconds:.1f} s")
        stop = self._cluster.kill if how == "killed" else self._cluster.pause
        begin_s = time.monotonic()
        for name in self._cluster.masters:
            stop(name)
        time.sleep(seconds)
        self.faults.heal()
        with self.pauses.after(description):
            self.wait_until_whole()
            self.outages.append(Outage(begin_s, time.monotonic()))

    def wait_until_whole(self) -> None:
        """Unlike the probes of `Cluster`, these requests give a busy master enough time to answer."""

        def are_executors_connected() -> bool:
            executors = self._client.admin.executors()
            return {one.name for one in executors if one.state == "alive" and one.connected} == set(EXECUTORS)

        for address in self._cluster.addresses.values():
            with MasterChannel([address], PATIENCE_S, tls=self._cluster.tls) as master:
                master.call(RaftStatus())
        eventually(are_executors_connected, PATIENCE_S, every_s=0.2, retry=UNANSWERED)

    def _draw(self) -> Fault:
        if not self._remaining:  # inject each fault once before any is repeated
            self._remaining = self._random.sample(self._allowed, len(self._allowed))
        return self._remaining.pop()

    def _announce(self, name: str, description: str) -> str:
        self.injected[name] += 1
        console.print(f"{time.strftime('%H:%M:%S')}  {description}")
        return description

    def _repair(self, description: str) -> None:
        self.faults.heal()
        with self.pauses.after(description):
            self.faults.restart_terminated()
            self.pauses.wait_for_start()
            time.sleep(self._random.uniform(*CALM_S))
        console.print(f"{time.strftime('%H:%M:%S')}  repaired; longest pause {self.pauses.seen[-1].seconds:.1f} s")


def _name(fault: Fault) -> str:
    return fault.__name__.removeprefix("_")
