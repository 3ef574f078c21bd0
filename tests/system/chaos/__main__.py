"""Inject faults into a real cluster: `python -m tests.system.chaos --seconds 120 [--seed 7]` (root, iproute2).

Three masters and two executors run on separate hosts (network namespaces), and each master has a small disk of its
own. While jobs are submitted, one fault after the other is injected: kill -9, SIGSTOP, an isolated host, a one-way
partition, a leader that reaches the executors but no other master, packet loss, a slow link, a disk that is almost or
completely full, a power cut of all masters, and harmful tasks: one hangs in the kernel, one forks endlessly, one
leaves a hidden process, one stops and kills the process that started it. Also: a leader that no executor reaches, a
wrong clock, a copied executor, a crashed host, and a MariaDB that is killed or stopped. Every third time, two faults
overlap. At the end all faults are healed, and the results are checked:

- every job whose submission was answered is succeeded, with the right results;
- the log has exactly one finish per task;
- the harmful tasks have ended, too;
- no two attempts of a task were alive at the same time (the tasks record when they are alive);
- the workers of `fake` jobs have counted exactly (`tiflow.chaos`);
- no term had two leaders;
- the answers to clients that submit, read, pause and cancel jobs are linearizable.
"""

import random
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import click
from rich.console import Console

from tests.support.calls import start_map
from tests.support.clocks import WrongClocks
from tests.support.cluster import Cluster, eventually
from tests.support.hanging import HangingShare
from tests.support.mysql import Server, new_server
from tests.support.network import OUTSIDE, Network, can_lose, enter_own_network
from tests.support.volumes import MIB, PowerCut
from tests.support.work import marks
from tests.system.chaos.history import Histories
from tiflow.client import job as job_module
from tiflow.client.job import Job
from tiflow.errors import TiflowError

WORK = [str(Path(marks.__file__).parent)]
MASTERS, EXECUTORS = ["m1", "m2", "m3"], ["e1", "e2"]
COPY = "copy"  #: an executor with a copied data directory
HOSTS = MASTERS + EXECUTORS
CONFIG = {
    "keepalive-ttl": "3s",
    "keepalive-interval": "300ms",
    "raft": {"disk-reserve-bytes": 16 * MIB, "snapshot-entries": 500},
    "metadata": {"retention": "10s"},
}
EXECUTOR_CONFIG = {"limits": {"threads": 300}}
DISK_BYTES = 160 * MIB
SETTLE_S = 90.0

console = Console(highlight=False, width=118)


class Load(threading.Thread):
    """Submits jobs with quick tasks, and jobs with tasks that record when they are alive, until `stop` is called."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        super().__init__(name="load")
        self._client = cluster.client(timeout=60.0)
        self._directory = cluster.directory
        self._random = random.Random(seed)
        self._stopping = threading.Event()
        self.quick: dict[str, int] = {}  #: job id → number of tasks
        self.holding: dict[str, Path] = {}  #: job id → file in which its task records when it is alive
        self.unanswered = 0

    def run(self) -> None:
        number = 0
        while not self._stopping.wait(self._random.uniform(0.2, 0.8)):
            number += 1
            try:
                if number % 3:
                    count = self._random.randrange(1, 400)
                    self.quick[start_map(self._client, "marks:echo", range(count), path=WORK).id] = count
                else:
                    file = self._directory / f"marks-{number}"
                    item = [str(file), self._random.uniform(0.1, 3.0)]
                    self.holding[start_map(self._client, "marks:hold", [item], path=WORK).id] = file
            except TiflowError as error:
                self.unanswered += 1
                console.print(f"          [dim]a submission was not answered: {error}[/dim]")

    def stop(self) -> None:
        self._stopping.set()
        self.join()


class Nemesis:
    """Injects one or two faults at a time, and heals them before the next ones."""

    def __init__(
        self, cluster: Cluster, network: Network, power: PowerCut, clocks: WrongClocks, database: Server, seed: int
    ) -> None:
        self._clocks = clocks
        self._database = database
        self._cluster = cluster
        self._network = network
        self._power = power
        self._remaining: list[Callable[[], str]] = []
        self._random = random.Random(seed)
        self._client = cluster.client(timeout=60.0)
        self._share: HangingShare | None = None
        self.harmful: list[Job[Any]] = []
        self.injected: Counter[str] = Counter()
        self._faults: list[Callable[[], str]] = [
            self._kill,
            self._kill_leader,
            self._pause,
            self._isolate,
            self._cut_one_way,
            self._leader_without_followers,
            self._slow,
            self._disk_low,
            self._disk_full,
            self._power_cut,
            self._task_hangs,
            self._task_forks,
            self._task_hides,
            self._task_kills,
            self._kill_host,
            self._copy_executor,
            *([self._lossy] if can_lose() else []),
        ]
        #: faults that can be added to any of the others
        self._overlapping = [self._leader_without_executors, self._wrong_clock, self._database_down]
        self._faults += self._overlapping
        if not can_lose():
            console.print("iptables is not installed: no packet loss is injected")

    def step(self) -> None:
        if not self._remaining:  # inject each fault once before any is repeated
            self._remaining = self._random.sample(self._faults, len(self._faults))
        faults = [self._remaining.pop()]
        if faults[0] not in self._overlapping and self._random.random() < 1 / 3:
            faults.append(self._random.choice(self._overlapping))
        for fault in faults:
            self.injected[fault.__name__.removeprefix("_")] += 1
            console.print(f"{time.strftime('%H:%M:%S')}  {fault()}")
        time.sleep(self._random.uniform(0.5, 6.0))
        self.heal()
        time.sleep(self._random.uniform(0.5, 3.0))

    def heal(self) -> None:
        if self._share is not None:
            self._share.end()
            self._share = None
        self._network.heal()
        self._clocks.set(0, *HOSTS)
        (self._database.resume if self._database.running else self._database.start)()
        if COPY in self._cluster.executors and self._cluster.running(COPY):
            self._cluster.kill(COPY)
        for name in MASTERS:
            self._power.ballast(name).remove()
        for name in HOSTS:
            if self._cluster.running(name):
                self._cluster.resume(name)
            else:
                self._cluster.restart(name)

    def _leader(self) -> str:
        return self._cluster.leader() or self._random.choice(MASTERS)

    def _kill(self) -> str:
        name = self._random.choice(HOSTS)
        self._cluster.kill(name)
        return f"killed {name}"

    def _kill_leader(self) -> str:
        name = self._leader()
        self._cluster.kill(name)
        return f"killed the leader, {name}"

    def _pause(self) -> str:
        name = self._random.choice([self._leader(), *HOSTS])
        self._cluster.pause(name)
        return f"paused {name}"

    def _isolate(self) -> str:
        name = self._random.choice([self._leader(), *HOSTS])
        self._network.isolate(name, HOSTS)
        return f"isolated {name}"

    def _cut_one_way(self) -> str:
        source, target = self._random.sample(HOSTS, 2)
        self._network.cut(source, target)
        return f"cut the link from {source} to {target}"

    def _leader_without_followers(self) -> str:
        name = self._leader()
        self._network.isolate(name, MASTERS)
        return f"cut the links between the leader, {name}, and the other masters, but not those to the executors"

    def _leader_without_executors(self) -> str:
        name = self._leader()
        self._network.isolate(name, EXECUTORS)
        return f"cut the links between the leader, {name}, and the executors"

    def _wrong_clock(self) -> str:
        name, ahead_s = self._random.choice([self._leader(), *HOSTS]), self._random.choice([-3_600, 5, 3_600])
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

    def _copy_executor(self) -> str:
        name, copy = self._random.choice(EXECUTORS), self._cluster.data_dir(COPY)
        copy.mkdir(exist_ok=True)
        for file in ("executor.json", "journal"):
            with suppress(FileNotFoundError):
                shutil.copy(self._cluster.data_dir(name) / file, copy)
        (self._cluster.restart if COPY in self._cluster.executors else self._cluster.add_executor)(COPY)
        return f"started a copy of {name}"

    def _lossy(self) -> str:
        name = self._random.choice([self._leader(), *HOSTS])
        share = self._random.uniform(0.02, 0.3)
        self._network.lose(name, share)
        return f"{share:.0%} of the packets to {name} are lost"

    def _slow(self) -> str:
        name = self._random.choice([self._leader(), *HOSTS])
        self._network.slow(name)
        return f"{name} has a slow link"

    def _disk_low(self) -> str:
        name = self._leader()
        self._power.ballast(name).leave(8 * MIB)
        return f"the disk of the leader, {name}, is almost full"

    def _disk_full(self) -> str:
        name = self._random.choice([self._leader(), *MASTERS])
        self._power.ballast(name).leave(0)
        return f"the disk of {name} is full"

    def _power_cut(self) -> str:
        for name in MASTERS:
            self._cluster.pause(name)
        self._power.cut()
        for name in MASTERS:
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
        self.harmful.append(self._client.command(["sh", "-c", script], timeout=2.0))


def find_problems(cluster: Cluster, load: Load, harmful: list[Job[Any]]) -> list[str]:
    problems: list[str] = []
    client = cluster.client(timeout=60.0)
    for job in harmful:
        client.job(job.id).wait(timeout=SETTLE_S)
    for id in (*load.quick, *load.holding):
        state = client.job(id).wait(timeout=SETTLE_S).state
        if state != "succeeded":
            problems.append(f"job {id} is {state}")
    for id, count in load.quick.items():
        if list(client.job(id).results()) != list(range(count)):
            problems.append(f"job {id}: wrong results")
        finishes = Counter(
            i for ended in job_module.task_ends(client.job(id)) for i in range(ended.start, ended.stop)
        )
        if finishes != Counter(range(count)):
            problems.append(f"job {id}: finishes per task: {dict(finishes)}")
    for id, file in load.holding.items():
        problems += [f"job {id}: {text}" for text in overlaps(file)]
    return problems + terms_with_two_leaders(cluster)


def overlaps(file: Path) -> list[str]:
    spans: dict[int, tuple[float, float]] = {}
    for line in marks.read(file):
        first, _ = spans.get(line["attempt"], (line["at"], 0.0))
        spans[line["attempt"]] = (first, line["at"])
    return [
        f"attempt {one} was still alive {end - begin:.3f} s after attempt {two} had started"
        for (one, (_, end)), (two, (begin, _)) in pairwise(sorted(spans.items()))
        if end >= begin
    ]


def terms_with_two_leaders(cluster: Cluster) -> list[str]:
    leaders: dict[int, set[str]] = {}
    for name in MASTERS:
        for term in re.findall(r"raft_role_changed .*role=leader term=(\d+)", cluster.log(name)):
            leaders.setdefault(int(term), set()).add(name)
    return [f"term {term} had the leaders {names}" for term, names in leaders.items() if len(names) > 1]


@click.command()
@click.option("--seconds", default=120.0, show_default=True)
@click.option("--seed", default=0, help="Seed of the choice of faults; 0: a random one.")
@click.option("--metadata", type=click.Choice(["masters", "database"]), default="masters", show_default=True)
def main(seconds: float, seed: int, metadata: str) -> None:
    enter_own_network()
    seed = seed or random.SystemRandom().randrange(1, 1_000_000)
    console.print(f"seed {seed}")
    network = Network([*HOSTS, COPY])
    directory = Path(tempfile.mkdtemp(prefix="tiflow-chaos-"))
    with ExitStack() as stack:
        power = PowerCut(directory, MASTERS, DISK_BYTES)
        stack.callback(power.close)
        clocks, database = (
            WrongClocks(directory, *HOSTS),
            new_server(f"--bind-address=127.0.0.1,{OUTSIDE}", "--skip-name-resolve"),
        )
        stack.callback(database.remove)
        database.start()
        url = database.create_database("tiflow").replace("127.0.0.1", OUTSIDE)
        cluster = stack.enter_context(
            Cluster(
                executors=2,
                slots=5,
                metadata_url=url if metadata == "database" else "",
                patches=clocks.patches,
                data_dir=directory,
                master_config=CONFIG,
                executor_config=EXECUTOR_CONFIG,
                network=network,
            )
        )
        load, nemesis = Load(cluster, seed), Nemesis(cluster, network, power, clocks, database, seed)
        options = f"--master-addrs {cluster.master_addrs} --addr {OUTSIDE}:10260 --duration {seconds:g}s --workers 2"
        fakes = subprocess.Popen([sys.executable, "-m", "tiflow.chaos", *options.split(), "--within", "180s"])
        stack.callback(fakes.kill)
        load.start()
        histories = Histories(cluster, seed)
        try:
            end_s = time.monotonic() + seconds
            while time.monotonic() < end_s:
                nemesis.step()
        finally:
            histories.stop()
            load.stop()
            nemesis.heal()
        eventually(lambda: len(cluster.status()) == len(MASTERS), within_s=SETTLE_S)
        cluster.wait_leader(within_s=SETTLE_S)
        problems = find_problems(cluster, load, nemesis.harmful)
        if fakes.wait():
            problems.append("a fake job has not counted exactly; see above")
        if anomaly := histories.anomaly():
            problems.append(anomaly)
    if problems:
        console.print(f"logs are in {directory}")
    else:
        shutil.rmtree(directory)
    jobs, tasks = len(load.quick) + len(load.holding), sum(load.quick.values()) + len(load.holding)
    console.print(f"{sum(nemesis.injected.values())} faults: {dict(nemesis.injected)}")
    console.print(f"{jobs} jobs, {tasks:,} tasks, {load.unanswered} submissions without an answer")
    console.print(f"{len(histories.operations)} operations in the history, {histories.unknown} without an answer")
    for problem in problems:
        console.print(f"[red]{problem}[/red]")
    console.print("no problems found" if not problems else f"{len(problems)} problems found; seed {seed}")
    raise SystemExit(bool(problems))


if __name__ == "__main__":
    main()
