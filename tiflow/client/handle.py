"""The handle for a submitted job."""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tiflow.client.jobs import NO_ROWS
from tiflow.client.logs import LogChunk
from tiflow.client.results import Result
from tiflow.errors import NotFound
from tiflow.spec.model import JobSpec
from tiflow.views.records import JobChange, JobInfo, TaskInfo
from tiflow.views.steps import JobSteps

if TYPE_CHECKING:
    from tiflow.client.client import Client


@dataclass(frozen=True)
class JobHandle:
    """A handle for a submitted job, with methods that correspond to those of `Client`.

    Example::

        job = client.run_command(["make", "test"])
        print(job.wait().state)
    """

    client: Client  #: client that submitted the job
    id: str  #: job id, which begins with its project and a colon if that is not the client's current project
    uid: int  #: unique number of the submission; a later job with the same id has another one

    def _ipython_display_(self) -> None:
        from tiflow.client.display import notebook

        notebook.show_job(self.id, self.info)

    def info(self) -> JobInfo:
        """Return the state and the progress of the job. See `Client.get`."""
        return self.client.get(self.id)

    def wait(self, *, timeout_s: float | None = None, progress: bool = False) -> JobInfo:
        """Wait until the job has ended, and return its final state. See `Client.wait`."""
        if timeout_s is None and not progress:  # a single request is enough if there is nothing to explain
            with suppress(NotFound):
                job = deque(self.client._watch(self.id, self.uid, lambda: NO_ROWS), maxlen=1)[0].job
                if job.state == "succeeded" and job.succeeded == job.total and not job.long_running:
                    return job
        return self.client.wait(self.id, timeout_s=timeout_s, progress=progress)

    def results(
        self, *, ordered: bool = True, outcomes: bool = False, pickles: bool = True, rerun_lost: bool = False
    ) -> Generator[Result, None, None]:
        """Yield the result of each task as soon as it is available. See `Client.results`."""
        return self.client._results(
            self.id, self.uid, ordered=ordered, outcomes=outcomes, pickles=pickles, rerun_lost=rerun_lost
        )

    def result(self, *, timeout_s: float | None = None) -> Any:
        """Wait for the durable job, and return the value of its function. See `Client.result`."""
        return self.client._result(self.id, self.uid, timeout_s)

    def signal(self, name: str, value: object = None) -> None:
        """Send a signal to the durable job. See `Client.signal`."""
        self.client.signal(self, name, value)

    def steps(self, *, start: int = 1, limit: int = 1_000) -> JobSteps:
        """Return the recorded steps of the durable job. See `Client.steps`."""
        return self.client.steps(self.id, start=start, limit=limit)

    def cancel(self) -> JobInfo:
        """Cancel the job. See `Client.cancel`."""
        return self.client.cancel(self.id, uid=self.uid)

    def pause(self) -> JobInfo:
        """Stop placing tasks of the job. See `Client.pause`."""
        return self.client.pause(self.id, uid=self.uid)

    def resume(self) -> JobInfo:
        """Resume the paused job. See `Client.resume`."""
        return self.client.resume(self.id, uid=self.uid)

    def retry(self, *, group: str = "", tasks: Iterable[int] = ()) -> JobInfo:
        """Run the failed and canceled tasks again. See `Client.retry`."""
        return self.client.retry(self.id, group=group, tasks=tasks, uid=self.uid)

    def restart(self, member: str = "") -> JobInfo:
        """Restart the members of the long-running job. See `Client.restart`."""
        return self.client.restart(self.id, member)

    def update(self, new: JobSpec | Mapping[str, Any]) -> JobChange:
        """Change the long-running job. See `Client.update`."""
        return self.client.update(self.id, new)

    def delete(self) -> None:
        """Delete the ended job. See `Client.delete`."""
        self.client.delete(self.id, uid=self.uid)

    def tasks(self, *, group: str = "", state: str = "", start: int = 0, limit: int = 100) -> tuple[TaskInfo, ...]:
        """List the tasks of the job with their states. See `Client.tasks`."""
        return self.client.tasks(self.id, group=group, state=state, start=start, limit=limit)

    def logs(self, index: int = 0, **options: Any) -> Iterator[LogChunk]:
        """Yield the output of a task. See `Client.logs`."""
        return self.client.logs(self.id, index, **options)
