"""The faults. Any two of them can be in effect at once, and `Faults.heal` ends them all."""

import math
import os
import random
import shutil
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from tests.support.calls import start_command
from tests.support.clocks import WrongClocks
from tests.support.cluster import Cluster, descendants, eventually
from tests.support.hanging import HangingShare
from tests.support.mysql import Server
from tests.support.network import Network, can_lose
from tests.support.volumes import MIB, PowerCut, SlowDisks
from tests.system.chaos.patience import KEEP_S, PATIENCE_S
from tests.system.chaos.record import LONG_LEASE_S, Freeze
from tiflow.client.jobs.job import Job

SHARED = ["e1", "e2"]  #: the executors that serve all projects
BOUND = "e3"  #: the executor that is bound to the second project
EXECUTORS = [*SHARED, BOUND]
COPY = "copy"  #: an executor with a copied data directory

Fault = Callable[[], str]  #: injects a fault, and describes it


class Hardware(NamedTuple):
    """What the cluster runs on."""

    network: Network
    power: PowerCut
    disks: SlowDisks
    clocks: WrongClocks
    database: Server


class Faults:
    def __init__(self, cluster: Cluster, hardware: Hardware, rng: random.Random) -> None:
        self._cluster = cluster
        self._masters = cluster.masters
        self._hosts = cluster.masters + EXECUTORS
        self._network, self._power, self._disks, self._clocks, self._database = hardware
        self._random = rng
        self._client = cluster.client(timeout=60.0)
        self._share: HangingShare | None = None
        self._stopped: list[int] = []  #: the processes of a frozen executor, and stalled workers
        self._taken: set[str] = set()  #: the hosts whose process a fault has ended or stopped
        self._terminating: list[str] = []
        self.hold_until_s = 0.0  #: the current faults must last until this time
        self.freezes: list[Freeze] = []
        self.harmful: list[Job[Any]] = []
        #: faults that start a job, and so must come before those that take the masters away
        self.of_tasks: list[Fault] = [self._task_hangs, self._task_forks, self._task_hides, self._task_kills]
        #: faults after which a master or an executor is a new process
        self.restarting: list[Fault] = [self._kill, self._kill_leader, self._power_cut, self._kill_host]
        self.restarting += [self._terminate_master, self._terminate_executor]
        self.all: list[Fault] = [
            *self.of_tasks,
            *self.restarting,
            self._pause,
            self._pause_leader,
            self._freeze_host,
            self._stall_workers,
            self._isolate,
            self._cut_one_way,
            self._one_way_leader,
            self._one_way_executor,
            self._leader_without_executors,
            self._outlast_long_leases,
            self._slow_link,
            self._slow_disk,
            self._slow_disks_of_masters,
            self._disk_low,
            self._disk_full,
            self._wrong_clock,
            self._database_down,
            self._copy_executor,
            *([self._lossy] if can_lose() else []),
            *([self._leader_without_followers] if len(self._masters) > 1 else []),
        ]

    def heal(self) -> None:
        """End all faults. A process that has received SIGTERM may still be running; see `restart_terminated`."""
        if self._share is not None:
            self._share.end()
            self._share = None
        _signal_all(reversed(self._stopped), signal.SIGCONT)
        self._stopped = []
        if self.freezes and self.freezes[-1].end_s == math.inf:
            self.freezes[-1] = self.freezes[-1]._replace(end_s=time.monotonic())
        self._network.heal()
        self._disks.set(0, *self._hosts)
        self._clocks.set(0, *self._hosts)
        (self._database.resume if self._database.running else self._database.start)()
        if COPY in self._cluster.executors and self._cluster.running(COPY):
            self._cluster.kill(COPY)
        for name in self._masters:
            self._power.ballast(name).remove()
        crashed = self._cluster.crashed()
        for name in self._hosts:
            if not self._cluster.running(name):
                self._cluster.restart(name)
            elif name not in self._terminating:
                assert name not in crashed, f"{name} has ended by itself, with the code {crashed.get(name)}"
                self._cluster.resume(name)
            elif name in crashed:
                self._restart_terminated(name)
        self._taken.clear()

    def restart_terminated(self) -> None:
        for name in self._terminating.copy():
            eventually(lambda name=name: name in self._cluster.crashed(), PATIENCE_S, every_s=0.2)
            self._restart_terminated(name)

    def _restart_terminated(self, name: str) -> None:
        self._terminating.remove(name)
        code = self._cluster.wait(name)
        assert code in (0, -signal.SIGTERM), f"{name} has ended with {code} after SIGTERM"
        self._cluster.restart(name)

    def _leader(self) -> str:
        return self._cluster.leader() or self._random.choice(self._masters)

    def _any_host(self) -> str:
        return self._random.choice([self._leader(), *self._hosts])

    def _take(self, wanted: Sequence[str]) -> str:
        """Choose a host whose process the other fault has left alone, if possible among the wanted ones."""
        free = [name for name in wanted if name not in self._taken]
        name = self._random.choice(free or [name for name in self._hosts if name not in self._taken])
        self._taken.add(name)
        return name

    # ---- processes

    def _kill(self) -> str:
        name = self._take(self._hosts)
        self._cluster.kill(name)
        return f"killed {name}"

    def _kill_leader(self) -> str:
        leader = self._leader()
        name = self._take([leader])
        self._cluster.kill(name)
        return f"killed {name}" + ", the leader" * (name == leader)

    def _kill_host(self) -> str:
        name = self._take(EXECUTORS)
        self._cluster.kill_host(name)
        return f"killed all processes of {name}"

    def _terminate_master(self) -> str:
        return self._terminate(self._take([self._leader(), *self._masters]))

    def _terminate_executor(self) -> str:
        return self._terminate(self._take(EXECUTORS))

    def _terminate(self, name: str) -> str:
        self._cluster.signal(name, signal.SIGTERM)
        self._terminating.append(name)
        return f"sent SIGTERM to {name}"

    def _pause(self) -> str:
        name = self._take(self._hosts)
        self._cluster.pause(name)
        return f"paused {name}"

    def _pause_leader(self) -> str:
        leader = self._leader()
        name = self._take([leader])
        self._cluster.pause(name)
        return f"paused {name}" + ", the leader" * (name == leader)

    def _freeze_host(self) -> str:
        """Unlike `_pause`, this also stops the supervisor, which would kill the tasks when the lease runs out."""
        name = self._take(EXECUTORS)
        pid = self._cluster.pid(name)
        self.freezes.append(Freeze(os.readlink(f"/proc/{pid}/ns/net"), time.monotonic(), math.inf))
        running = [pid]
        while running:  # a process may start another one before it is stopped
            _signal_all(running, signal.SIGSTOP)
            self._stopped += running
            running = [child for child in descendants(pid) if child not in self._stopped]
        return f"froze all processes of {name}"

    def _stall_workers(self) -> str:
        """The executor keeps its lease, and hands calls to workers that begin them late. Nothing is excused."""
        name = self._take(EXECUTORS)
        workers = [pid for pid in descendants(self._cluster.pid(name)) if _runs_as_task_user(pid)]
        _signal_all(workers, signal.SIGSTOP)
        self._stopped += workers
        return f"stalled {len(workers)} workers of {name}"

    def _power_cut(self) -> str:
        running = [name for name in self._masters if self._cluster.running(name)]
        exited = self._cluster.crashed()
        for name in running:
            if name not in exited:
                self._cluster.pause(name)
        self._power.cut()
        for name in running:
            (self._cluster.wait if name in exited else self._cluster.kill)(name)
        self._power.restore()
        self._taken.update(self._masters)
        self._terminating = [name for name in self._terminating if name not in self._masters]
        return "all masters lost power"

    def _copy_executor(self) -> str:
        name, copy = self._random.choice(SHARED), self._cluster.data_dir(COPY)
        copy.mkdir(exist_ok=True)
        for file in ("executor.json", "journal"):
            with suppress(FileNotFoundError):
                shutil.copy(self._cluster.data_dir(name) / file, copy)
        (self._cluster.restart if COPY in self._cluster.executors else self._cluster.add_executor)(COPY)
        return f"started a copy of {name}"

    def _database_down(self) -> str:
        fault = self._random.choice([self._database.kill, self._database.pause])
        fault()
        return f"database: {fault.__name__}"

    def _wrong_clock(self) -> str:
        name, ahead_s = self._any_host(), self._random.choice([-3_600, 5, 3_600])
        self._clocks.set(ahead_s, name)
        return f"the clock of {name} is {ahead_s} s ahead"

    # ---- the network

    def isolate(self, name: str) -> str:
        self._network.isolate(name, self._hosts)
        return f"isolated {name}"

    def _isolate(self) -> str:
        return self.isolate(self._any_host())

    def _outlast_long_leases(self) -> str:
        """Another executor takes over even the tasks with long leases, which must have been killed by then."""
        self.hold_until_s = time.monotonic() + LONG_LEASE_S + 3
        return f"{self.isolate(self._random.choice(EXECUTORS))} for longer than the long leases"

    def _cut_one_way(self) -> str:
        source, target = self._random.sample(self._hosts, 2)
        self._network.cut(source, target)
        return f"cut the link from {source} to {target}"

    def _one_way_leader(self) -> str:
        return self._one_way(self._leader(), self._random.choice([self._masters, EXECUTORS]))

    def _one_way_executor(self) -> str:
        return self._one_way(self._random.choice(EXECUTORS), self._masters)

    def _one_way(self, name: str, others: Sequence[str]) -> str:
        others, is_deaf = [other for other in others if other != name], self._random.random() < 0.5
        for other in others:
            self._network.cut(*((other, name) if is_deaf else (name, other)))
        return f"{name} cannot {'hear' if is_deaf else 'send to'} {others}"

    def _leader_without_followers(self) -> str:
        name = self._leader()
        self._network.isolate(name, self._masters)
        return f"cut the links between the leader, {name}, and the other masters"

    def _leader_without_executors(self) -> str:
        name = self._leader()
        self._network.isolate(name, EXECUTORS)
        return f"cut the links between the leader, {name}, and the executors"

    def _lossy(self) -> str:
        name, share = self._any_host(), self._random.uniform(0.02, 0.3)
        self._network.lose(name, share)
        return f"{share:.0%} of the packets to {name} are lost"

    def _slow_link(self) -> str:
        name = self._any_host()
        self._network.slow(name)
        return f"{name} has a slow link"

    # ---- disks

    def _slow_disk(self) -> str:
        return self._slow_down(self._any_host())

    def _slow_disks_of_masters(self) -> str:
        return self._slow_down(*self._masters)

    def _slow_down(self, *names: str) -> str:
        delay_s = self._random.choice([0.3, 0.7, 1.5, 3.0])
        self._disks.set(delay_s, *names)
        return f"each sync takes {delay_s} s on {', '.join(names)}"

    def _disk_low(self) -> str:
        name = self._leader()
        self._power.ballast(name).leave(8 * MIB)
        return f"the disk of the leader, {name}, is almost full"

    def _disk_full(self) -> str:
        name = self._random.choice([self._leader(), *self._masters])
        self._power.ballast(name).leave(0)
        return f"the disk of {name} is full"

    # ---- tasks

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


def _runs_as_task_user(pid: int) -> bool:
    with suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{pid}/status") as status:
        return next(line for line in status if line.startswith("Uid:")).split()[1] != "0"
    return False


def _signal_all(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
