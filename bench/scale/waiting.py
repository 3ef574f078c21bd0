"""Measures three masters with many waiting calls, and fails if they miss a goal.

python -m bench.scale.waiting            # a million calls, delayed, queued, and with keys; needs 3 GB of memory
python -m bench.scale.waiting 100000

The calls are written into a snapshot from which the masters start, which is much faster than starting them. Queued
calls wait for a label that no executor has, so the slots stay free for the calls whose latency is measured.
Keyed calls are queued calls that each have their own key of a limit.
"""

import argparse
import operator
import sys
import time
from pathlib import Path
from statistics import median

from msgspec.structs import replace

import tiflow
from bench.scale import lag
from bench.scale.__main__ import duration_s, peak_mb
from tests.support.cluster import Cluster, eventually, leader_overview
from tests.support.entries import encode_entry
from tiflow.raft import backup
from tiflow.sched.apply.admission import admit
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state import commands
from tiflow.spec.data.items import items_encode
from tiflow.spec.limits import LimitSpec, LimitUse
from tiflow.spec.model import DAY_MS, DEFAULT_RETRY, Call, GroupSpec, JobSpec, Python, Selector

MEMORY_MB_MAX = 1_000
CALLS_PER_ENTRY = 1_000
MEASURED_CALLS = 200
START_S_MAX = 300
PER_CUSTOMER = LimitSpec("per-customer", 1, key="customer")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("calls", type=int, nargs="?", default=1_000_000)
    calls = parser.parse_args().calls
    print(f"{'calls':>17} {'peak MB':>8} {'elections':>10} {'result ms':>10} {'page ms':>8} {'lag max ms':>11}")
    is_missed = False
    for count, kind in ((0, "none"), (calls, "delayed"), (calls, "queued"), (calls, "keyed")):
        memory_mb, elections, result_ms, page_ms, lag_ms = measure(count, kind)
        row = f"{count:9,} {kind:7} {memory_mb:8} {elections:10} {result_ms:10.1f} {page_ms:8.1f} {lag_ms:11.0f}"
        print(row, flush=True)
        is_missed |= memory_mb >= MEMORY_MB_MAX or elections > 0
    return int(is_missed)


def state_with(calls: int, kind: str) -> bytes:
    """Return a snapshot with calls that each have their own arguments, under the default quotas."""
    machine, now_ms = Machine(), int(time.time() * 1_000)
    group = GroupSpec("main", Python("shop.tasks:send_invoice"), retry=DEFAULT_RETRY, items=items_encode([0]))
    if kind in ("queued", "keyed"):
        group = replace(group, selectors=(Selector("missing", "exists"),))
    spec = JobSpec("any", (group,), is_call=True, delay_ms=DAY_MS if kind == "delayed" else 0)
    admitted = admit(machine.state, commands.SubmitJob(spec, "token", now_ms, "web"))

    def submission(number: int) -> commands.SubmitJob:
        arguments = [f"customer-{number}", number]
        call = Call(2, keys=tuple((str(argument),) for argument in arguments))
        limits = (LimitUse(PER_CUSTOMER, call.keys[0]),) if kind == "keyed" else ()
        groups = (replace(group, items=items_encode([arguments]), limits=limits),)
        own = replace(spec, id=f"j-{number:012}", groups=groups, call=call)
        return replace(admitted, spec=own, token=f"{0:032}#{number + 1}")

    def apply(*batch: commands.AnyCommand) -> None:
        for reply in machine.apply(encode_entry(commands.Entry(now_ms, now_ms, batch))):
            assert reply.error is None, reply.error

    apply(commands.SetFormat(commands.FORMAT, "waiting"))
    for start in range(0, calls, CALLS_PER_ENTRY):
        apply(*map(submission, range(start, min(calls, start + CALLS_PER_ENTRY))))
    return b"".join(machine.snapshot())


def write(directories: dict[str, Path], state: bytes) -> None:
    """Create the Raft directories of masters, by their addresses."""
    members = tuple(sorted(directories))
    saved = backup.Backup(
        cluster_id="scale", member="", members=members, may_vote=True, term=1, last_term=1, last_index=9, state=state
    )
    for name, directory in directories.items():
        backup.restore(saved, [saved], directory, name=name, members=members)


def measure(calls: int, kind: str) -> tuple[int, int, float, float, float]:
    """Return a row of the table. The masters write snapshots during the measurement."""
    patches = {name: f"from bench.scale import lag; lag.install('{name}.lag')" for name in ("m1", "m2", "m3")}
    settings = {"raft": {"snapshot-entries": 300}}
    # with variables of their own, processes are not forked: they load their modules, as those of users do
    cluster = Cluster(masters=3, executors=0, patches=patches, env={"BENCH": "scale"}, master_config=settings)
    directories = {address: cluster.data_dir(name) / "raft" for name, address in cluster.addresses.items()}
    write(directories, state_with(calls, kind))
    try:
        for name in cluster.masters:
            cluster.restart(name)
        eventually(lambda: len(cluster.status()) == len(cluster.masters), within_s=START_S_MAX)
        leader = cluster.wait_leader(within_s=START_S_MAX)
        cluster.add_executor("e1")
        cluster.wait_executors(1)
        return measure_running(cluster, leader, calls)
    finally:
        cluster.stop()


def measure_running(cluster: Cluster, leader: str, calls: int) -> tuple[int, int, float, float, float]:
    term = cluster.status()[leader].term
    with tiflow.connect(cluster.addresses[leader]) as client:
        negate = tiflow.task(operator.neg)
        negate.start(0).result()
        lags = cluster.directory / f"{leader}.lag"
        lags.touch()
        result_s = median(duration_s(lambda: negate.start(1).result()) for _ in range(MEASURED_CALLS))
        page_s = median(duration_s(lambda: client.jobs(state="waiting")) for _ in range(5))
        lag_s = max(lag.read(lags))
        assert leader_overview(client).jobs.get("waiting", 0) == calls, "calls were lost or doubled"
    elections = max(master.term for master in cluster.status().values()) - term
    memory_mb = max(peak_mb(cluster.pid(name)) for name in cluster.masters)
    return memory_mb, elections, result_s * 1_000, page_s * 1_000, lag_s * 1_000


if __name__ == "__main__":
    sys.exit(main())
