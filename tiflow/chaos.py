"""Runs tasks and workflows on a cluster and checks their outcomes, while faults are injected by other means.

    python -m tiflow.chaos --master-addrs ip0:10240,ip1:10240,ip2:10240 --duration 20m

The program runs workflows, maps and long tasks of `tiflow.fake` in turn, and detects four kinds of errors:

- Lost work: a job or a signal that the cluster has accepted disappears, or a job does not succeed in time.
- Repeated steps: each step returns a random number, so a recorded step that runs again changes its result.
- Wrong results: a job returns other values than its tasks have computed.
- Lost progress: a checkpoint goes backwards, or a published value is missing, repeated or out of order.

Jobs that pass are deleted. If a job does not pass, the exit code is 1, and the job is kept for examination.
The program needs the role submitter.
"""

import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, TypeVar

import click

from tiflow import fake
from tiflow.base.durations import parse_duration_ms
from tiflow.client.client import Client
from tiflow.client.connect import connect
from tiflow.client.jobs.job import Job
from tiflow.errors import AlreadyExists, NotFound, OutcomeUnknown, TiflowError, Unavailable, escape
from tiflow.views.records import JobInfo

READY_S = 600.0  #: how long to wait for the cluster when the program starts
POLL_S = 0.2
TASKS = 8  #: tasks of a map
ROUNDS = 3  #: rounds of a workflow
TARGET_TICK = 45  #: of a long task
KEEP = "7d"  #: whatever the cluster's default is, a job must not expire before it is checked

T = TypeVar("T")


class Violation(Exception):
    """A job did not pass a check, or the cluster did not respond. The message contains all details."""


class Stopped(Exception):
    """The check was stopped, because another job did not pass."""


class TickReader:
    """Checks the events of `fake.count_ticks`, in the order in which a job has published them."""

    def __init__(self) -> None:
        self.position = 0  #: of the next value
        self._saved = self._counted = 0

    def take(self, event: str, tick: int) -> None:
        """Check the next value. Raises Violation."""
        if event == "resumed" and tick < self._saved:
            raise Violation(f"the checkpoint has gone back from tick {self._saved} to tick {tick}")
        if event == "resumed":  # the values before a checkpoint are durable, but the later values may be lost
            is_next = tick <= self._counted
        elif event == "counted":
            is_next = tick == self._counted + 1
        else:
            is_next = self._saved < tick == self._counted
        if not is_next:
            raise Violation(f"published value {self.position} says {event} {tick}, but follows tick {self._counted}")
        if event != "counted":
            self._saved = tick
        self._counted = tick
        self.position += 1

    def finish(self, target: int) -> None:
        """Check that the values of a job that has succeeded are complete. Raises Violation."""
        if self._saved != target:
            raise Violation(f"the published values end before tick {target} is saved")


class Chaos:
    """Runs and checks jobs. `within_s` is the time limit for a response, a job or a round of a workflow."""

    def __init__(self, client: Client, within_s: float) -> None:
        self._client = client
        self._within_s = within_s
        self._stop = threading.Event()

    def wait_ready(self) -> None:
        """Wait until the cluster has an executor. Raises Violation after READY_S."""
        deadline = time.monotonic() + READY_S
        while not any(one.state == "alive" for one in self._retry(self._client.admin.executors, READY_S)):
            if time.monotonic() >= deadline:
                raise Violation(f"no executor has joined within {READY_S:g} s")
            self._pause()

    def run(self, jobs: int, duration_s: float) -> int:
        """Check `jobs` jobs at a time until `duration_s` is over. Return how many have passed. Raises Violation."""
        deadline = time.monotonic() + duration_s
        with ThreadPoolExecutor(jobs) as threads:
            futures = [threads.submit(self._run_series, deadline) for _ in range(jobs)]
            try:
                wait(futures, return_when=FIRST_EXCEPTION)
            finally:
                self._stop.set()
        passed = 0
        for future in futures:
            with suppress(Stopped):
                passed += future.result()
        return passed

    def _run_series(self, deadline: float) -> int:
        """Run one job after another, at least one of each kind. Return their number."""
        passed = 0
        while not passed or time.monotonic() < deadline:
            for check in (self.check_workflow, self.check_map, self.check_long_task):
                id = f"chaos-{secrets.token_hex(6)}"
                try:
                    summary = check(id)
                except (Violation, TiflowError) as error:
                    raise Violation(f"job {id}: {error}") from error
                print(f"{id}: {summary}", flush=True)
                passed += 1
        return passed

    def check_map(self, id: str) -> str:
        """Run, check and delete a map, and return a summary. Raises Violation."""
        numbers = [secrets.randbits(24) for _ in range(TASKS)]
        job = self._start(id, lambda: fake.square.options(id=id, keep=KEEP).start_map(numbers))
        self._wait(job.info, lambda info: info.ended, "the job did not end")
        self._finish(job, [number * number for number in numbers])
        return f"{TASKS} tasks returned the right results"

    def check_workflow(self, id: str) -> str:
        """Run, check and delete a workflow, and return a summary. Raises Violation."""
        job = self._start(id, lambda: fake.stamp_rounds.options(id=id, keep=KEEP).start(ROUNDS))
        recorded: dict[int, int] = {}
        read = partial(_read_stamps, job, recorded)
        for number in range(1, ROUNDS + 1):
            wanted = number * fake.STAMPS_PER_ROUND
            self._wait(read, lambda _: len(recorded) >= wanted, f"round {number} did not end")  # noqa: B023
            if len(recorded) > wanted:
                raise Violation(f"{len(recorded)} steps ran before signal {number} was sent, instead of {wanted}")
            self._retry(partial(job.signal, fake.PROCEED, key=str(number)), self._within_s)
        self._wait(read, lambda info: info.ended, "the job did not end")
        self._finish(job, [recorded[number] for number in sorted(recorded)])
        return f"{len(recorded)} steps kept their recorded results"

    def check_long_task(self, id: str) -> str:
        """Run, check and delete a task that saves and publishes, and return a summary. Raises Violation."""
        job = self._start(id, lambda: fake.publish_ticks.options(id=id, keep=KEEP).start(TARGET_TICK))
        reader = TickReader()
        self._wait(partial(_read_ticks, job, reader), lambda info: info.ended, "the job did not end")
        reader.finish(TARGET_TICK)
        self._finish(job, TARGET_TICK)
        return f"no checkpoint went backwards, and {reader.position} values were published in order"

    def _start(self, id: str, start: Callable[[], Job[Any]]) -> Job[Any]:
        try:
            return self._retry(start, self._within_s)
        except AlreadyExists:  # the response to an earlier request was lost; the id is unique
            return self._retry(lambda: self._client.job(id), self._within_s)

    def _wait(self, read: Callable[[], JobInfo], is_done: Callable[[JobInfo], bool], problem: str) -> None:
        """Read the job until `is_done`. Raises Violation if the job is lost, does not succeed, or takes too long."""
        deadline = time.monotonic() + self._within_s
        while True:
            try:
                info = self._retry(read, self._within_s)
            except NotFound:
                raise Violation("the cluster accepted the job, but has lost it") from None
            if info.ended and info.state != "succeeded":
                raise Violation(f"the state is {info.state}, not succeeded: {info.error}")
            if is_done(info):
                return
            if time.monotonic() >= deadline:
                reasons = "; ".join((f"the state is {info.state}", *info.waiting))
                raise Violation(f"{problem} within {self._within_s:g} s: {reasons}")
            self._pause()

    def _finish(self, job: Job[Any], wanted: object) -> None:
        """Delete the job if it has the wanted result. Raises Violation otherwise."""
        result = self._retry(job.result, self._within_s)
        if result != wanted:
            raise Violation(f"the result is {result}, not {wanted}")
        with suppress(NotFound):  # the response to an earlier request was lost
            self._retry(job.delete, self._within_s)

    def _retry(self, call: Callable[[], T], within_s: float) -> T:
        """Retry a call until it gets a response. Raises Violation after `within_s`."""
        deadline = time.monotonic() + within_s
        while True:
            try:
                return call()
            except (Unavailable, OutcomeUnknown) as error:
                if time.monotonic() >= deadline:
                    raise Violation(f"no response from the cluster within {within_s:g} s: {error}") from None
            self._pause()

    def _pause(self) -> None:
        if self._stop.wait(POLL_S):
            raise Stopped


def _read_stamps(job: Job[Any], recorded: dict[int, int]) -> JobInfo:
    """Read a workflow, and add the results of its calls to `recorded`. Raises Violation if a result has changed."""
    info = job.info(details=True)
    if info.steps is None:  # they have expired, but the result of the job still has to match them
        return info
    calls = [step for step in info.steps.steps if step.kind == "call" and step.state == "succeeded"]
    found = {step.number: int(step.result) for step in calls}
    for number, stamp in recorded.items():
        if number not in found:
            raise Violation(f"step {number} was recorded with the result {stamp}, but the record is lost")
        if found[number] != stamp:
            raise Violation(f"step {number} was recorded with the result {stamp}, but ran again: {found[number]}")
    recorded.update(found)
    return info


def _read_ticks(job: Job[Any], reader: TickReader) -> JobInfo:
    """Read a long task, and check the values that it has published since the last time. Raises Violation."""
    info = job.info()
    count = sum(one.count for one in info.published)
    if count < reader.position:
        raise Violation(f"{reader.position} values were published, but only {count} are left")
    for event, tick in islice(job.follow(fake.TICKS, start=reader.position), count - reader.position):
        reader.take(event, tick)
    return info


@click.command(context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.option("--master-addrs", envvar="TIFLOW_MASTER_ADDRS", default="127.0.0.1:10240", show_default=True)
@click.option("--ca-path", envvar="TIFLOW_CA_PATH", default="", help="PEM file: CA of a cluster with TLS.")
@click.option("--cert-path", envvar="TIFLOW_CERT_PATH", default="", help="PEM file: your certificate.")
@click.option("--key-path", envvar="TIFLOW_KEY_PATH", default="", help="PEM file: key of your certificate.")
@click.option("--duration", default="20m", show_default=True, help="How long to start new jobs.")
@click.option("--jobs", default=2, show_default=True, type=click.IntRange(1, 64), help="Number of concurrent jobs.")
@click.option("--within", default="60s", show_default=True, help="How long a job may take to make progress.")
def cli(
    master_addrs: str, ca_path: str, cert_path: str, key_path: str, duration: str, jobs: int, within: str
) -> None:
    """Run tasks and workflows, and check that no work is lost, repeated or wrong, whatever happens to the cluster.

    This program does not inject faults itself.
    """
    duration_s = parse_duration_ms(duration, "--duration", 1, 30 * 86_400_000) / 1_000
    within_s = parse_duration_ms(within, "--within", 1_000) / 1_000
    with connect(master_addrs, ca_path=ca_path, cert_path=cert_path, key_path=key_path) as client:
        print(f"{jobs} concurrent jobs for {duration}", flush=True)
        chaos = Chaos(client, within_s)
        chaos.wait_ready()
        passed = chaos.run(jobs, duration_s)
    print(f"all {passed} jobs passed")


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
    except (KeyboardInterrupt, click.Abort):
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
