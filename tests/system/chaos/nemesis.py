"""The faults."""

import math
import os
import random
import shutil
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import cycle, product
from typing import Any

from rich.console import Console

from tests.support.calls import start_command
from tests.support.clocks import WrongClocks
from tests.support.cluster import Cluster, descendants, eventually
from tests.support.hanging import HangingShare
from tests.support.mysql import Server
from tests.support.network import Network, can_lose
from tests.support.volumes import MIB, PowerCut
from tests.system.chaos.patience import KEEP_S, PATIENCE_S, UNANSWERED
from tests.system.chaos.record import LONG_LEASE_S, Freeze, Outage
from tiflow.client.jobs.job import Job
from tiflow.rpc.api.cluster import RaftStatus
from tiflow.rpc.to_masters import MasterChannel

EXECUTORS = ["e1", "e2"]
COPY = "copy"  #: an executor with a copied data directory
#: The range of the duration of each kind of outage. The cluster's lease is three seconds.
OUTAGES_S = {"brief": (0.5, 2.0), "medium": (4.0, 9.0), "long": (LONG_LEASE_S + 1, LONG_LEASE_S + 5)}

console = Console(highlight=False, markup=False, soft_wrap=True)


class Nemesis:
    """Injects one or two faults at a time, and heals them before the next ones."""

    def __init__(
        self, cluster: Cluster, network: Network, power: PowerCut, clocks: WrongClocks, database: Server, seed: int
    ) -> None:
        self._clocks = clocks
        self._database = database
        self._cluster = cluster
        self._masters = cluster.masters
        self._hosts = cluster.masters + EXECUTORS
        self._network = network
        self._power = power
        self._remaining: list[Callable[[], str]] = []
        self._random = random.Random(seed)
        self._client = cluster.client(timeout=60.0)
        self._share: HangingShare | None = None
        self._frozen: list[int] = []  #: the processes of a frozen executor
        self.freezes: list[Freeze] = []
        self.outages: list[Outage] = []
        outages = list(product(("killed", "frozen"), OUTAGES_S))
        self._random.shuffle(outages)
        self._outage_kinds = cycle(outages)
        self.harmful: list[Job[Any]] = []
        self.injected: Counter[str] = Counter()
        self._faults: list[Callable[[], str]] = [
            self._kill,
            self._kill_leader,
            self._terminate_master,
            self._terminate_executor,
            self._pause,
            self._isolate,
            self._cut_one_way,
            self._outlast_leases,
            self._slow,
            self._disk_low,
            self._disk_full,
            self._power_cut,
            self._task_hangs,
            self._task_forks,
            self._task_hides,
            self._task_kills,
            self._kill_host,
            self._freeze_host,
            self._copy_executor,
            *([self._lossy] if can_lose() else []),
        ]
        if len(self._masters) > 1:
            self._faults.append(self._leader_without_followers)
        #: faults that can be added to any of the others
        self._overlapping = [self._leader_without_executors, self._wrong_clock, self._database_down]
        self._faults += self._overlapping
        #: faults after which a master or an executor is a new process
        self._restarting = [self._kill, self._kill_leader, self._power_cut, self._kill_host]
        self._restarting += [self._terminate_master, self._terminate_executor]
        if not can_lose():
            console.print("iptables is not installed: no packet loss is injected")

    def stop_restarts(self) -> None:
        """Inject no more faults that restart a process, and thereby hide its leaks of memory and descriptors."""
        self._faults = [fault for fault in self._faults if fault not in self._restarting]
        self._outage_kinds = cycle(product(("frozen",), OUTAGES_S))
        is_first_round = not all(_name(fault) in self.injected for fault in self._faults + self._restarting)
        if not is_first_round:  # even a short run tries each fault once
            self._remaining = [fault for fault in self._remaining if fault not in self._restarting]

    def step(self) -> None:
        if not self._remaining:  # inject each fault once before any is repeated
            self._remaining = self._random.sample(self._faults, len(self._faults))
        faults = [self._remaining.pop()]
        if faults[0] not in self._overlapping and self._random.random() < 1 / 3:
            faults.append(self._random.choice(self._overlapping))
        for fault in faults:
            self.injected[_name(fault)] += 1
            console.print(f"{time.strftime('%H:%M:%S')}  {fault()}")
        time.sleep(self._random.uniform(0.5, 6.0))
        self.heal()
        time.sleep(self._random.uniform(0.5, 3.0))

    def outage(self) -> None:
        """Take all masters away, and wait until the cluster is whole again."""
        how, length = next(self._outage_kinds)
        seconds = self._random.uniform(*OUTAGES_S[length])
        self.injected[f"{length}_outage_{how}"] += 1
        console.print(f"{time.strftime('%H:%M:%S')}  all masters are {how} for {seconds:.1f} s")
        stop = self._cluster.kill if how == "killed" else self._cluster.pause
        begin_s = time.monotonic()
        for name in self._masters:
            stop(name)
        time.sleep(seconds)
        self.heal()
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

    def heal(self) -> None:
        if self._share is not None:
            self._share.end()
            self._share = None
        self._thaw()
        self._network.heal()
        self._clocks.set(0, *self._hosts)
        (self._database.resume if self._database.running else self._database.start)()
        if COPY in self._cluster.executors and self._cluster.running(COPY):
            self._cluster.kill(COPY)
        for name in self._masters:
            self._power.ballast(name).remove()
        for name in self._hosts:
            if self._cluster.running(name):
                self._cluster.resume(name)
            else:
                self._cluster.restart(name)

    def _leader(self) -> str:
        return self._cluster.leader() or self._random.choice(self._masters)

    def _kill(self) -> str:
        name = self._random.choice(self._hosts)
        self._cluster.kill(name)
        return f"killed {name}"

    def _kill_leader(self) -> str:
        name = self._leader()
        self._cluster.kill(name)
        return f"killed the leader, {name}"

    def _terminate_master(self) -> str:
        return self._terminate(self._random.choice([self._leader(), *self._masters]))

    def _terminate_executor(self) -> str:
        return self._terminate(self._random.choice(EXECUTORS))

    def _terminate(self, name: str) -> str:
        self._cluster.signal(name, signal.SIGTERM)
        eventually(lambda: name in self._cluster.crashed(), PATIENCE_S, every_s=0.2)
        code = self._cluster.wait(name)
        assert code in (0, -signal.SIGTERM), f"{name} has ended with {code} after SIGTERM"
        return f"stopped {name} with SIGTERM"

    def _pause(self) -> str:
        name = self._random.choice([self._leader(), *self._hosts])
        self._cluster.pause(name)
        return f"paused {name}"

    def _isolate(self) -> str:
        name = self._random.choice([self._leader(), *self._hosts])
        self._network.isolate(name, self._hosts)
        return f"isolated {name}"

    def _outlast_leases(self) -> str:
        """The other executor takes over even the tasks with long leases, which must have been killed by then."""
        name = self._random.choice(EXECUTORS)
        self._network.isolate(name, self._hosts)
        time.sleep(LONG_LEASE_S + 3)
        return f"{name} has been isolated for longer than the long leases"

    def _cut_one_way(self) -> str:
        source, target = self._random.sample(self._hosts, 2)
        self._network.cut(source, target)
        return f"cut the link from {source} to {target}"

    def _leader_without_followers(self) -> str:
        name = self._leader()
        self._network.isolate(name, self._masters)
        return f"cut the links between the leader, {name}, and the other masters, but not those to the executors"

    def _leader_without_executors(self) -> str:
        name = self._leader()
        self._network.isolate(name, EXECUTORS)
        return f"cut the links between the leader, {name}, and the executors"

    def _wrong_clock(self) -> str:
        name, ahead_s = self._random.choice([self._leader(), *self._hosts]), self._random.choice([-3_600, 5, 3_600])
        self._clocks.set(ahead_s, name)
        return f"the clock of {name} is {ahead_s} s ahead"

    def _database_down(self) -> str:
        fault = self._random.choice([self._database.kill, self._database.pause])
        fault()
        return f"database: {fault.__name__}"

    def _kill_host(self) -> str:
        name = self._random.choice(EXECUTORS)
        self._cluster.kill_host(name)
        return f"killed all processes of {name}"

    def _freeze_host(self) -> str:
        """Unlike `_pause`, this also stops the supervisor, which would kill the tasks when the lease runs out."""
        name = self._random.choice(EXECUTORS)
        pid = self._cluster.pid(name)
        self.freezes.append(Freeze(os.readlink(f"/proc/{pid}/ns/net"), time.monotonic(), math.inf))
        running = [pid]
        while running:  # a process may start another one before it is stopped
            _signal_all(running, signal.SIGSTOP)
            self._frozen += running
            running = [child for child in descendants(pid) if child not in self._frozen]
        return f"froze all processes of {name}"

    def _thaw(self) -> None:
        if not self._frozen:
            return
        _signal_all(reversed(self._frozen), signal.SIGCONT)
        self._frozen = []
        self.freezes[-1] = self.freezes[-1]._replace(end_s=time.monotonic())

    def _copy_executor(self) -> str:
        name, copy = self._random.choice(EXECUTORS), self._cluster.data_dir(COPY)
        copy.mkdir(exist_ok=True)
        for file in ("executor.json", "journal"):
            with suppress(FileNotFoundError):
                shutil.copy(self._cluster.data_dir(name) / file, copy)
        (self._cluster.restart if COPY in self._cluster.executors else self._cluster.add_executor)(COPY)
        return f"started a copy of {name}"

    def _lossy(self) -> str:
        name = self._random.choice([self._leader(), *self._hosts])
        share = self._random.uniform(0.02, 0.3)
        self._network.lose(name, share)
        return f"{share:.0%} of the packets to {name} are lost"

    def _slow(self) -> str:
        name = self._random.choice([self._leader(), *self._hosts])
        self._network.slow(name)
        return f"{name} has a slow link"

    def _disk_low(self) -> str:
        name = self._leader()
        self._power.ballast(name).leave(8 * MIB)
        return f"the disk of the leader, {name}, is almost full"

    def _disk_full(self) -> str:
        name = self._random.choice([self._leader(), *self._masters])
        self._power.ballast(name).leave(0)
        return f"the disk of {name} is full"

    def _power_cut(self) -> str:
        for name in self._masters:
            self._cluster.pause(name)
        self._power.cut()
        for name in self._masters:
            self._cluster.kill(name)
        self._power.restore()
        return "all masters lost power"

    def _task_hangs(self) -> str:
        self._share = HangingShare(self._cluster.directory / f"share-{len(self.harmful)}")
        self._harm(f"cat {self._share.path}/file")
        return "a task hangs in the kernel, on a file system that does not answer"

    def _task_forks(self) -> str:
        self._harm("while :; do setsid sleep 60 & done")
        return "a task forks endlessly"

    def _task_hides(self) -> str:
        self._harm('env -i "$(command -v setsid)" sleep 60 & sleep 1')
        return "a task leaves a hidden process"

    def _task_kills(self) -> str:
        self._harm("kill -STOP $PPID; kill -KILL $PPID; sleep 1")
        return "a task stops and kills the process that started it"

    def _harm(self, script: str) -> None:
        self.harmful.append(start_command(self._client, ["sh", "-c", script], timeout=2.0, keep=KEEP_S))


def _name(fault: Callable[[], str]) -> str:
    return fault.__name__.removeprefix("_")


def _signal_all(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
