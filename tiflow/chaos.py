"""Runs `fake` jobs on a cluster and checks their counts, while faults are injected by other means.

    python -m tiflow.chaos --master-addrs ip0:10240,ip1:10240,ip2:10240 --duration 20m

The workers of a job count the changes to keys in a source. This program serves the source, and executors must be able
to reach it. In some jobs, errors are injected into the workers. A job passes if the counts of all its workers are
exact within the time limit `--within`, and if it succeeds with the right results. If a job does not pass, the exit
code is 1, and the job is kept so that it can be examined.
"""

import random
import sys
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, TypeVar

import click

from tiflow.base.values import format_address, is_wildcard, parse_address, parse_duration_ms
from tiflow.client.client import Client
from tiflow.errors import AlreadyExists, InvalidArgument, NotFound, OutcomeUnknown, TiflowError, Unavailable, escape
from tiflow.job_types.fake.judge import Miscounted, behind
from tiflow.job_types.fake.source import Source, SourceServer
from tiflow.spec.model import TYPE_LABEL
from tiflow.views.records import JobInfo

READY_S = 600.0  #: how long to wait for the cluster when the program starts
POLL_S = 0.2
TICK, TICKS_MAX = "100ms", 100
ERRORS = ("0s", "0s", "2s", "10s")  #: values of `inject-error-interval`, one of which is drawn for each job
CHANGES = (5, 60)  #: minimum and maximum changes to each key between two checks of the counts
CHECKS = (2, 4)  #: minimum and maximum checks of the counts per job

T = TypeVar("T")


class Violation(Exception):
    """A job did not pass a check, or the cluster did not respond. The message contains all details."""


class Stopped(Exception):
    """The job was stopped, because another one did not pass."""


@dataclass
class Totals:
    """Totals over all jobs that passed."""

    jobs: int = 0
    changes: int = 0
    attempts: int = 0
    slowest_s: float = 0.0  #: longest time from a change until it was counted and saved


class Chaos:
    """Runs and checks several jobs at the same time, each with up to `workers` workers."""

    def __init__(
        self,
        client: Client,
        source: Source,
        source_url: str,
        *,
        workers: int,
        within_s: float,
        pause_s: float,
        seed: int,
    ) -> None:
        """Create the checker.

        Args:
            client: Client of the cluster.
            source: The source that the workers watch.
            source_url: Its URL for the workers.
            workers: Maximum number of workers per job.
            within_s: Time limit for exact counts after the last change, and for a response of the masters.
            pause_s: Longest pause between two changes.
            seed: Seed of the random choices.
        """
        self.totals = Totals()
        self._client = client
        self._source = source
        self._source_url = source_url
        self._workers = workers
        self._within_s = within_s
        self._pause_s = pause_s
        self._seed = seed
        self._stop = threading.Event()
        self._lock = threading.Lock()

    def wait_ready(self, jobs: int) -> None:
        """Wait until the executors have enough slots. Raises Violation after READY_S."""
        needed = jobs * (self._workers + 1)
        deadline = time.monotonic() + READY_S
        while True:
            executors = self._retry_while_unavailable(self._client.admin.executors, READY_S)
            able = [one for one in executors if one.state == "alive" and f"{TYPE_LABEL}fake" in one.labels]
            slots = sum(one.slots for one in able)
            if slots >= needed:
                return
            if time.monotonic() >= deadline:
                raise Violation(
                    f"{jobs} jobs of {self._workers} workers need {needed} slots, but {len(able)} executors have "
                    f"only {slots}; add slots, or reduce --jobs or --workers"
                )
            self._pause(POLL_S)

    def run(self, jobs: int, duration_s: float) -> None:
        """Run and check jobs until `duration_s` is over, `jobs` of them at the same time. Raises Violation."""
        deadline = time.monotonic() + duration_s
        with ThreadPoolExecutor(jobs) as threads:
            futures = [threads.submit(self._run_series, number, deadline) for number in range(jobs)]
            try:
                wait(futures, return_when=FIRST_EXCEPTION)
            finally:
                self._stop.set()
        for future in futures:
            error = future.exception()
            if error is not None and not isinstance(error, Stopped):
                raise error

    def _run_series(self, series: int, deadline: float) -> None:
        """Run one job after another, at least one."""
        rng = random.Random(f"{self._seed}/{series}")
        number = 0
        while not number or (time.monotonic() < deadline and not self._stop.is_set()):
            self.check_job(f"chaos-{self._seed:08x}-{series}-{number}", rng)
            number += 1

    def check_job(self, id: str, rng: random.Random) -> None:
        """Submit, check and delete one job.

        Raises:
            Violation: The job did not pass.
            Stopped: Another job did not pass.
        """
        checks = [rng.randint(*CHANGES) for _ in range(rng.randint(*CHECKS))]
        keys = [f"{id}-{number}" for number in range(rng.randint(1, self._workers))]
        target = {"tick": rng.randint(1, TICKS_MAX), "count": sum(checks)}
        config = {
            "worker-count": len(keys),
            "target-tick": target["tick"],
            "target-count": target["count"],
            "tick-interval": TICK,
            "source-url": self._source_url,
            "key-prefix": f"{id}-",
            "inject-error-interval": rng.choice(ERRORS),
        }
        self._submit(id, config)
        slowest_s = 0.0
        for number, changes in enumerate(checks, start=1):
            for _ in range(changes):
                for key in keys:
                    self._source.put(key, f"value {rng.getrandbits(64):x}")
                self._pause(rng.uniform(0, self._pause_s))
            if number < len(checks):
                began_s = time.monotonic()
                self._wait_exact(id, keys)
                slowest_s = max(slowest_s, time.monotonic() - began_s)
        info = self._wait_ended(id, keys)
        self._check_results(id, keys, target)
        attempts = sum(one.status.get("attempt", 0) for one in info.members)
        self._forget(id, keys)
        with self._lock:
            self.totals.jobs += 1
            self.totals.changes += len(keys) * target["count"]
            self.totals.attempts += attempts
            self.totals.slowest_s = max(self.totals.slowest_s, slowest_s)
        print(
            f"{id}: {len(keys)} workers counted {target['count']} changes each, exactly; {attempts} attempts, "
            f"{slowest_s:.1f} s behind at most",
            flush=True,
        )

    # ---- steps of a job

    def _submit(self, id: str, config: dict[str, Any]) -> None:
        def submit() -> None:
            with suppress(AlreadyExists):  # the response to an earlier attempt was lost; the id is unique
                self._client.start({"type": "fake", "config": config}, id=id)

        self._retry_while_unavailable(submit, self._within_s)

    def _wait_exact(self, id: str, keys: list[str]) -> None:
        """Wait until all counts are exact. Then forget the changes, so that the loss of a checkpoint is detected."""
        deadline = time.monotonic() + self._within_s
        while True:
            info = self._get(id)
            late = self._lagging(info, keys)
            if not late:
                for key in keys:
                    self._source.forget(key, self._source.counts()[key]["revision"])
                return
            if info.ended:
                raise Violation(self._with_details(info, "the job ended before all changes were counted"))
            if time.monotonic() >= deadline:
                raise Violation(self._with_details(info, f"counts not exact within {self._within_s:g} s: {late}"))
            self._pause(POLL_S)

    def _wait_ended(self, id: str, keys: list[str]) -> JobInfo:
        deadline = time.monotonic() + self._within_s
        while True:
            info = self._get(id)
            self._lagging(info, keys)
            if info.ended:
                if info.state != "succeeded":
                    raise Violation(self._with_details(info, f"state is {info.state}, not succeeded"))
                return info
            if time.monotonic() >= deadline:
                raise Violation(
                    self._with_details(info, f"not ended within {self._within_s:g} s after the last change")
                )
            self._pause(POLL_S)

    def _check_results(self, id: str, keys: list[str], target: dict[str, int]) -> None:
        results = self._retry_while_unavailable(
            lambda: list(self._client.job(id).results(details=True, rerun_lost=True)), self._within_s
        )
        got = {(one.group, one.index): one.value for one in results}
        truth = self._source.counts()
        wanted: dict[tuple[str, int], Any] = {
            (f"worker-{number}", 0): {**target, "revision": truth[key]["revision"]} for number, key in enumerate(keys)
        }
        sums = {name: len(keys) * value for name, value in target.items()}
        wanted["master", 0] = {"workers": len(keys), "ended": len(keys), **sums}
        if got != wanted:
            raise Violation(self._with_details(self._get(id), f"results are {got}, not {wanted}"))

    def _forget(self, id: str, keys: list[str]) -> None:
        def delete() -> None:
            with suppress(NotFound):  # the response to an earlier attempt was lost
                self._client.job(id).delete()

        self._retry_while_unavailable(delete, self._within_s)
        self._source.drop(keys)

    # ---- helpers

    def _get(self, id: str) -> JobInfo:
        return self._retry_while_unavailable(lambda: self._client.job(id).info(), self._within_s)

    def _lagging(self, info: JobInfo, keys: list[str]) -> dict[str, str]:
        """Return the keys whose counts are not up to date yet. Raises Violation if a count is wrong."""
        truth = self._source.counts()
        statuses = {one.status["key"]: one.status for one in info.members if "key" in one.status}
        try:
            return behind(statuses, {key: truth[key] for key in keys})
        except Miscounted as error:
            raise Violation(self._with_details(info, str(error))) from None

    def _with_details(self, info: JobInfo, what: str) -> str:
        """Return a message with everything that is known about the job."""
        lines = [f"job {info.id}: {what}", f"  {info.state} {info.error}".rstrip()]
        for one in info.members:
            lines.append(f"  {one.name}: {one.state}, attempt {one.attempt}, on {one.executor or 'no executor'}")
            lines.append(f"    {one.status} {one.error}".rstrip())
        with suppress(TiflowError):
            lines += [f"  {one.summary}" for one in self._client.job(info.id).info().explanations]
        return "\n".join(lines)

    def _retry_while_unavailable(self, call: Callable[[], T], within_s: float) -> T:
        """Retry a call until it gets a response. Raises Violation after `within_s`, or if the call is rejected."""
        deadline = time.monotonic() + within_s
        while True:
            try:
                return call()
            except (Unavailable, OutcomeUnknown) as error:
                if time.monotonic() >= deadline:
                    raise Violation(f"no response from the cluster within {within_s:g} s: {error}") from None
            except TiflowError as error:
                raise Violation(f"rejected: {error}") from error
            self._pause(POLL_S)

    def _pause(self, seconds: float) -> None:
        if self._stop.wait(seconds):
            raise Stopped


@click.command(context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.option("--master-addrs", envvar="TIFLOW_MASTER_ADDRS", default="127.0.0.1:10240", show_default=True)
@click.option("--ca-path", envvar="TIFLOW_CA_PATH", default="", help="PEM file: CA of a cluster with TLS.")
@click.option("--cert-path", envvar="TIFLOW_CERT_PATH", default="", help="PEM file: your certificate.")
@click.option("--key-path", envvar="TIFLOW_KEY_PATH", default="", help="PEM file: key of your certificate.")
@click.option("--duration", default="20m", show_default=True, help="How long to start new jobs.")
@click.option("--jobs", default=2, show_default=True, type=click.IntRange(1, 64), help="Number of concurrent jobs.")
@click.option(
    "--workers", default=4, show_default=True, type=click.IntRange(1, 100), help="Maximum number of workers per job."
)
@click.option("--within", default="60s", show_default=True, help="Time limit for exact counts after a change.")
@click.option("--pause", default="200ms", show_default=True, help="Longest pause between two changes.")
@click.option("--addr", default="127.0.0.1:10260", show_default=True, help="Address of the source.")
@click.option(
    "--advertise-host", default="", help="Host at which executors reach the source. Default: the host of --addr."
)
@click.option("--seed", type=click.IntRange(0, (1 << 32) - 1), help="Seed of the random choices. Default: random.")
def cli(
    master_addrs: str,
    ca_path: str,
    cert_path: str,
    key_path: str,
    duration: str,
    jobs: int,
    workers: int,
    within: str,
    pause: str,
    addr: str,
    advertise_host: str,
    seed: int | None,
) -> int:
    """Run fake jobs and check that their workers count exactly, whatever happens to the cluster.

    This program does not inject faults itself.
    """
    duration_s = parse_duration_ms(duration, "--duration", 1, 30 * 86_400_000) / 1_000
    within_s = parse_duration_ms(within, "--within", 1_000) / 1_000
    pause_s = parse_duration_ms(pause, "--pause", 0) / 1_000
    host, port = parse_address(addr, "--addr")
    if is_wildcard(advertise_host or host):
        raise InvalidArgument(f"--advertise-host: is required with --addr {addr}: a host that executors can reach")
    url = f"http://{format_address(advertise_host or host, port)}"
    seed = random.SystemRandom().getrandbits(32) if seed is None else seed
    client = Client(master_addrs, ca_path=ca_path, cert_path=cert_path, key_path=key_path)
    with client, SourceServer((host, port)) as server:
        print(f"{jobs} concurrent jobs for {duration}, seed {seed}, source {url}", flush=True)
        chaos = Chaos(client, server.source, url, workers=workers, within_s=within_s, pause_s=pause_s, seed=seed)
        chaos.wait_ready(jobs)
        chaos.run(jobs, duration_s)
    totals = chaos.totals
    print(
        f"all exact: {totals.jobs} jobs, {totals.changes} changes, {totals.attempts} attempts, "
        f"{totals.slowest_s:.1f} s behind at most"
    )
    return 0


def main(args: Iterable[str] | None = None) -> int:
    """Run the program and return its exit code."""
    try:
        cli.main(None if args is None else list(args), prog_name="python -m tiflow.chaos", standalone_mode=False)
    except Violation as error:
        print(escape(f"FAILED: {error}", keep="\n"), file=sys.stderr)
        return 1
    except TiflowError as error:
        print(escape(f"error: {error}"), file=sys.stderr)
        return error.exit_code
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except OSError as error:
        print(f"error: --addr: {error.strerror or error}; use another address", file=sys.stderr)
        return 5
    except (KeyboardInterrupt, click.Abort):
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
