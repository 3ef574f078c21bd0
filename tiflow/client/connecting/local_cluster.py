"""The cluster that `tiflow.connect` starts on this machine."""

import json
import os
import subprocess
import sys
import tempfile
import time

from tiflow.base.systems import require_full_package, require_linux
from tiflow.client.connecting.cluster_choice import CLUSTER_VARIABLES, CREDENTIAL_VARIABLES
from tiflow.client.jobs.job_list import LIST_MAX, find_jobs
from tiflow.errors import FailedPrecondition, NotFound, TiflowError
from tiflow.rpc.api.jobs import GetJob
from tiflow.rpc.pending import finish
from tiflow.rpc.to_masters import MasterChannel
from tiflow.views.job_filter import JobFilter
from tiflow.views.records import Explanation, JobInfo

SLOTS_MIN, SLOTS_MAX = 4, 256
POLL_S_MIN, POLL_S_MAX = 0.02, 0.5
QUIET_S = 1.0  #: time after which a wait prints what it is waiting for
REMIND_S = 60.0
STUCK_S = 5.0  #: the jobs are abandoned if no job can continue for this long
NAMED_MAX = 5  #: maximum number of jobs listed in a message
_UNFINISHED = JobFilter(
    state=("waiting", "running", "retrying", "pausing", "paused", "canceling"), notifications=True
)
_FAILED = JobFilter(state=("failed",), notifications=True)
_NAME_ONE = "specify a cluster with TIFLOW_MASTER_ADDRS or a context"


class LocalCluster:
    """One master, and one executor with a slot for each core. They also stop if this process is killed.

    Raises:
        FailedPrecondition: The cluster did not start.
    """

    def __init__(self) -> None:
        require_linux("a local cluster", f"{_NAME_ONE}: one on other machines, in docker compose or in WSL")
        require_full_package("a local cluster", _NAME_ONE)
        for name in filter(os.environ.get, CREDENTIAL_VARIABLES):
            raise FailedPrecondition(f"{name} belongs to another cluster; unset it to start a local one")
        slots = min(max(SLOTS_MIN, len(os.sched_getaffinity(0))), SLOTS_MAX)
        options = ["--masters=1", "--executors=1", f"--slots={slots}", "--port-base=0", f"--parent={os.getpid()}"]
        with tempfile.TemporaryFile() as errors:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "tiflow", "dev", "--temporary", *options, "-o", "jsonl"],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                env={name: value for name, value in os.environ.items() if name not in CLUSTER_VARIABLES},
                start_new_session=True,  # after Ctrl-C, this process needs the cluster to cancel its calls
            )
            try:
                assert self._process.stdout is not None
                line = self._process.stdout.readline()
                if not line:
                    self._process.wait()
                    errors.seek(0)
                    reason = errors.read()[-2_000:].decode(errors="replace").strip()
                    raise FailedPrecondition(f"the local cluster did not start: {reason}; `tiflow dev` shows more")
            except BaseException:
                self.terminate()
                raise
        self.address: str = json.loads(line)["master_addrs"]

    def wait_for_jobs(self, masters: MasterChannel) -> None:
        """Wait for all jobs to end. Raises FailedPrecondition if the remaining jobs can never end."""
        pause_s, progress_s = POLL_S_MIN, time.monotonic()
        remind_s = progress_s + QUIET_S
        while jobs := _unfinished_jobs(masters):
            now_s = time.monotonic()
            if any(_can_continue(masters, job) for job in jobs):
                progress_s = now_s
            elif now_s - progress_s >= STUCK_S:
                raise FailedPrecondition(
                    f"the local cluster has stopped with jobs that could never end: {_describe(jobs)}; finish or "
                    "cancel them before the connection closes, or use a persistent cluster such as `tiflow dev`"
                )
            if now_s >= remind_s:
                remind_s = now_s + REMIND_S
                _say(
                    f"the local cluster {self.address} is waiting for its jobs (Ctrl-C drops them): {_describe(jobs)}"
                )
            time.sleep(pause_s)
            pause_s = min(1.5 * pause_s, POLL_S_MAX)

    def stop(self, masters: MasterChannel) -> None:
        """Stop the cluster, and list the jobs that are lost with it."""
        masters.refused_s = 0
        try:
            jobs = [job for job in _unfinished_jobs(masters) if job.type != "calls"]  # their futures are canceled
            if jobs:
                _say(f"the local cluster stops and drops its unfinished jobs: {_describe(jobs)}")
            failed = [job for job in finish(find_jobs(masters, _FAILED, LIST_MAX, 0)) if job.type != "calls"]
            if failed:
                _say(f"the local cluster stops and deletes the logs of its failed jobs: {_describe(failed)}")
        except TiflowError as error:
            _say(f"the local cluster does not answer, so its unfinished jobs are lost: {error}")
        finally:
            masters.gone = "the local cluster stopped when its connection was closed; use its jobs before that"
            self.terminate()

    def terminate(self) -> None:
        with self._process:
            self._process.terminate()


def _unfinished_jobs(masters: MasterChannel) -> list[JobInfo]:
    """Return the unfinished jobs, except idle jobs that another process keeps open for its calls."""
    jobs = finish(find_jobs(masters, _UNFINISHED, LIST_MAX, 0))
    return [job for job in jobs if job.type != "calls" or job.total > job.succeeded + job.failed + job.canceled]


def _can_continue(masters: MasterChannel, job: JobInfo) -> bool:
    """Whether a job can make progress without help from a person or another job."""
    if job.running:
        return True
    if job.state == "paused":
        return False
    try:
        explanations = masters.call(GetJob(id=job.id)).explanations
    except NotFound:
        return True
    return not explanations or not all(map(_needs_help, explanations))


def _needs_help(explanation: Explanation) -> bool:
    if explanation.cause == "step":
        return not explanation.has_timer
    if explanation.cause == "executors":
        unmet = [one for one in explanation.filters if one.name in ("selector", "capacity", "drain") and one.removes]
        return bool(unmet)
    return explanation.cause in ("secret", "inputs")


def _describe(jobs: list[JobInfo]) -> str:
    parts = [f"job {job.id} ({'; '.join(job.waiting) or job.error or job.state})" for job in jobs[:NAMED_MAX]]
    if len(jobs) > NAMED_MAX:
        parts.append(f"and {len(jobs) - NAMED_MAX} more")
    return ", ".join(parts)


def _say(message: str) -> None:
    print(f"tiflow: {message}", file=sys.stderr, flush=True)
