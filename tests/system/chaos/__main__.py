"""The soak: `python -m tests.system.chaos [--seconds 120] [--seed 7] [--masters 1]` (root, iproute2).

Three masters and three executors run on separate hosts (network namespaces), and each master has a small disk of its
own. All kinds of work run (`workloads`), and loops of `start`, `submit` and `map` keep the leader busy (`busy`).
Meanwhile, the `nemesis` injects any two of the `faults` at once, mostly for longer than a lease. After a few pairs,
it cuts off the executor that runs certain long calls (`leases`), or takes all masters away. The executors have the
settings of production, all connections use TLS, and the cluster begins with a week of history (`past`). A second
project runs batches, rollbacks and versions that an executor cannot load (`team`), and one executor is bound to it.
The soak reports how long starts pause after each repair (`pauses`), and checks this:

- every accepted call has run and ended as expected, with the right results, and retries and upgrades have changed the
  version of a job;
- after an outage, all interrupted jobs end without the help of another fault; attempts whose leases are long enough
  survive, waiting clients keep waiting, and no call with `at_most_once` begins twice (`outages`);
- each committed call in the outbox and each Celery message has one job (`integrations`);
- the log has exactly one finish per task;
- the harmful tasks have ended, too, and no running task has lost the files of its app;
- no two attempts of a task overlapped, no recorded step ran again, no limit was exceeded, ordered calls kept their
  order, no start or scheduled time had two runs, and each cleanup, `on_failure` and backfilled day had exactly one,
  according to a record that the tasks write themselves (`record`);
- the bound executor has run and stored only what belongs to its project (`binding`);
- the chart's chaos test (`tiflow.chaos`) has passed;
- no term had two leaders, and no master or executor has logged a programming error;
- the answers to clients that submit, read, pause and cancel jobs are linearizable (`history`), no master gives an
  outdated answer about a job that runs (`reads`), and signals arrive once and in order (`signals`);
- after retention has passed, the cluster holds about as much as after the warm-up (`leaks`);
- the old jobs still have their results and logs, and those that were waiting can finish (`past`).
"""

import logging
import os
import random
import re
import shutil
import subprocess
import sys
import time
import traceback
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple

import click

from tests.support import production
from tests.support.clocks import WrongClocks
from tests.support.cluster import Cluster
from tests.support.mysql import new_server
from tests.support.network import OUTSIDE, Network, enter_own_network
from tests.support.volumes import MIB, PowerCut, SlowDisks
from tests.system.chaos import planted, record, team
from tests.system.chaos.binding import Binding
from tests.system.chaos.faults import BOUND, COPY, EXECUTORS, SHARED, Hardware
from tests.system.chaos.history import Histories
from tests.system.chaos.leaks import Leaks
from tests.system.chaos.leases import LeaseBait
from tests.system.chaos.load import Load
from tests.system.chaos.nemesis import Nemesis, console
from tests.system.chaos.pace import LoadMeter
from tests.system.chaos.past import Past
from tests.system.chaos.patience import delete, patiently
from tests.system.chaos.workloads import SLOTS

CONFIG = {
    "keepalive-ttl": f"{record.LEASE_S:g}s",
    "keepalive-interval": "300ms",
    "raft": {"disk-reserve": "16MiB", "snapshot-entries": 500},
    "metadata": {"retention": "10s"},
    "archive": {"keep": "40s", "keep-failed": "40s"},
}
EXECUTOR_CONFIG = {"limits": {"threads": 300}}
#: If the database fell behind, no job could expire, and the archives would fill the disks.
DATABASE_CACHE = "--innodb-buffer-pool-size=512M"
DISK_BYTES = 512 * MIB
CALM_S = 5.0  #: the time without faults before an outage, in which the effects of the earlier faults end
PROGRESS_S = 60.0
#: A restart resets the memory and the descriptors of a process, so the last part of the run has no restarts.
SHARE_WITH_RESTARTS = 0.8
SHOWN_MAX = 50  #: number of problems that are printed


class Options(NamedTuple):
    seconds: float
    seed: int
    metadata: str
    masters: int
    pairs: int
    plant: str | None


class Soak:
    def __init__(self, cluster: Cluster, past: Past, nemesis: Nemesis, seed: int, pairs: int) -> None:
        self._cluster = cluster
        self._pairs = pairs
        self._past = past
        self._nemesis = nemesis
        self._seed = seed
        self._load = Load(cluster, seed)
        self._leaks = Leaks(cluster, past, cluster.masters, SHARED, [BOUND])
        self._binding = Binding(cluster)
        self._bait = LeaseBait(cluster)
        self._pace = LoadMeter(cluster, self._load.busy_calls)
        self.problems = self._load.problems

    def run(self, seconds: float) -> None:
        self._warm_up()
        if self.problems:
            return
        self._run_with_faults(seconds)
        console.print(f"{sum(self._nemesis.injected.values())} faults: {dict(self._nemesis.injected)}")
        console.print(f"completed jobs: {self._load.progress()}")
        console.print(str(self._pace))
        console.print(str(self._nemesis.pauses))
        console.print(f"{self._bait.repeats} long calls have lost their leases")
        file = self._cluster.directory / record.FILE
        self.problems += self._load.check(file, self._nemesis.faults.freezes, self._nemesis.outages)
        self.problems += self._binding.check_runs(file)
        self.problems += terms_with_two_leaders(self._cluster)
        self.problems += logged_bugs(self._cluster)
        for job in self._nemesis.faults.harmful:
            patiently(lambda job=job: job.wait(timeout=30))
            delete(job)
        if self.problems:
            return  # the leak check would remove the evidence
        self._load.close()
        console.print("the record is fine; waiting for retention")
        self.problems += self._leaks.check()
        for name in self._leaks.baseline:
            before, after = self._leaks.baseline[name], self._leaks.last[name]
            changes = [f"{what} {before[what]:,} → {after[what]:,}" for what in before]
            console.print(f"{name}: {', '.join(changes)}")
        self.problems += self._past.check()

    def _warm_up(self) -> None:
        console.print("warming up")
        self._load.start()
        self._load.stop()
        if not self.problems:
            self._leaks.take_baseline()

    def _run_with_faults(self, seconds: float) -> None:
        options = f"--master-addrs {self._cluster.master_addrs} --duration {seconds:g}s --within 180s"
        self._load.start()
        with ExitStack() as stack:
            fakes = subprocess.Popen([sys.executable, "-m", "tiflow.chaos", *options.split()])
            stack.callback(fakes.kill)
            histories = Histories(self._cluster, self._seed)
            try:
                with self._nemesis.pauses.running():
                    self._inject_faults(seconds, fakes)
            finally:
                histories.stop()
                self._nemesis.faults.heal()
            self._nemesis.wait_until_whole()
            self._load.stop()
            if not self.problems:  # after an early stop, the program would run for the remaining time
                fakes.wait()
            if fakes.poll():
                self.problems.append("a job of tiflow.chaos has not passed; see above")
        console.print(f"{len(histories.operations)} operations in the history, {histories.unknown} without an answer")
        anomaly = histories.anomaly()
        if anomaly:
            self.problems.append(anomaly)
        else:
            histories.remove_jobs()

    def _inject_faults(self, seconds: float, fakes: subprocess.Popen[bytes]) -> None:
        """Stop early after a problem, so that the logs end near its cause."""
        began_s = time.monotonic()
        with_lease = [self._expire_lease, *[self._nemesis.two_faults] * self._pairs] if self._pairs else []
        steps = cycle([*with_lease, self._outage, *with_lease])
        progress_at_s = PROGRESS_S
        elapsed_s = 0.0
        while elapsed_s < seconds and not self.problems and not fakes.poll():
            if elapsed_s >= seconds * SHARE_WITH_RESTARTS:
                self._nemesis.stop_restarts()
            step = next(steps)
            step()
            self.problems += self._binding.check_files()
            elapsed_s = time.monotonic() - began_s
            if elapsed_s >= progress_at_s:
                progress_at_s += PROGRESS_S
                disks = map(self._cluster.data_dir, self._cluster.masters)
                used_mib = max(shutil.disk_usage(disk).used for disk in disks) // MIB
                console.print(f"---- {elapsed_s:.0f} of {seconds:g} s: {self._pace}; disk {used_mib} MiB")
                console.print(f"---- {self._load.progress()}")

    def _expire_lease(self) -> None:
        self._nemesis.wait_until_whole()
        with self._bait.running(self.problems) as executor:
            self._nemesis.expire_lease(executor)

    def _outage(self) -> None:
        self._nemesis.wait_until_whole()
        with self._pace.measuring():
            time.sleep(CALM_S)
        self._nemesis.outage()
        with self._pace.measuring():
            self._load.wait_for_current_jobs()


def terms_with_two_leaders(cluster: Cluster) -> list[str]:
    leaders: dict[int, set[str]] = {}
    for name in cluster.masters:
        for term in re.findall(r"raft_role_changed .*role=leader term=(\d+)", cluster.log(name)):
            leaders.setdefault(int(term), set()).add(name)
    return [f"term {term} had the leaders {names}" for term, names in leaders.items() if len(names) > 1]


def logged_bugs(cluster: Cluster) -> list[str]:
    """Return the exceptions in the logs that no fault explains. The retries of the tasks would hide them."""
    pattern = r"^ *((?:Assertion|Attribute|Index|Key|Name|Type|UnboundLocal)Error\b.*)"
    problems = []
    for name in cluster.masters + cluster.executors:
        errors = set(re.findall(pattern, cluster.log(name), re.MULTILINE))
        problems += [f"{name} has logged {error}" for error in errors]
    return problems


def run_soak(directory: Path, options: Options, problems: list[str]) -> None:
    """Set up the hosts and run the soak. `problems` receives the findings, even if an exception follows them."""
    masters = [f"m{number + 1}" for number in range(options.masters)]
    network = Network([*masters, *EXECUTORS, COPY])
    records = (directory / record.FILE).parent
    records.mkdir()
    production.share_new_files(records)
    (directory / record.FILE).touch()
    Cluster.in_production = True
    with ExitStack() as stack:
        power = PowerCut(directory, masters, DISK_BYTES)
        stack.callback(power.close)
        clocks = WrongClocks(directory, *masters, *EXECUTORS)
        disks = SlowDisks(directory, *masters, *EXECUTORS)
        patches = {name: clocks.patches[name] + disks.patches[name] for name in clocks.patches}
        patches |= {name: patches[name] + planted.BUGS[options.plant] for name in masters if options.plant}
        database = new_server(f"--bind-address=127.0.0.1,{OUTSIDE}", "--skip-name-resolve", DATABASE_CACHE)
        stack.callback(database.remove)
        database.start()
        url = database.create_database("tiflow").replace("127.0.0.1", OUTSIDE)
        cluster = Cluster(
            masters=len(masters),
            executors=len(EXECUTORS),
            slots=SLOTS,
            metadata_url=url if options.metadata == "database" else "",
            patches=patches,
            data_dir=directory,
            master_config=CONFIG,
            executor_config=EXECUTOR_CONFIG,
            env={"SOAK_RECORD": str(directory / record.FILE)},
            network=network,
            tls=True,
            bindings={BOUND: [team.PROJECT]},
        )
        os.environ.update(cluster.client_environment())  # for Celery, and the clients that `Cluster` does not create
        stack.enter_context(cluster)
        console.print("making the cluster old")
        past = Past(cluster)
        console.print(f"old jobs: {past.job_counts}")
        nemesis = Nemesis(cluster, Hardware(network, power, disks, clocks, database), options.seed)
        soak = Soak(cluster, past, nemesis, options.seed, options.pairs)
        try:
            soak.run(options.seconds)
        finally:
            problems += soak.problems


@click.command()
@click.option("--seconds", default=2_700.0, show_default=True, help="How long faults are injected.")
@click.option("--seed", default=0, help="Seed of the choice of faults; 0: a random one.")
@click.option("--metadata", type=click.Choice(["masters", "database"]), default="database", show_default=True)
@click.option("--masters", default=3, show_default=True, help="The number of masters.")
@click.option("--pairs", default=5, show_default=True, help="Pairs of faults in a row; 0: only outages.")
@click.option("--plant", type=click.Choice(list(planted.BUGS)), help="Plant this bug, which the soak should find.")
@click.option("--logs", type=click.Path(path_type=Path), help="After a failure, copy the logs and the record here.")
def main(seed: int, logs: Path | None, **options: Any) -> None:
    enter_own_network()
    logging.getLogger("tiflow.rpc.to_masters").setLevel(logging.ERROR)  # the impatient client warns at most faults
    seed = seed or random.SystemRandom().randrange(1, 1_000_000)
    directory = Path(production.new_cluster_directory())
    console.print(f"seed {seed}, directory {directory}")
    problems: list[str] = []
    try:
        run_soak(directory, Options(seed=seed, **options), problems)
    except Exception as error:  # noqa: BLE001  it is reported with the other problems
        traceback.print_exc()
        problems.append(f"the soak did not finish: {error!r:.500}")
    if not problems:
        shutil.rmtree(directory)
        console.print("no problems found")
        return
    if logs is not None:
        logs.mkdir(parents=True, exist_ok=True)
        for file in [*directory.glob("*.log"), *directory.glob(f"{record.FILE}*")]:
            shutil.copyfile(file, logs / file.name)
    for problem in problems[:SHOWN_MAX]:
        console.print(problem, style="red")
    console.print(
        f"{len(problems)} problems found; seed {seed}; the logs, the record and the disks are in {directory}"
    )
    raise SystemExit(1)


if __name__ == "__main__":
    main()
