"""Management of schedules: `client.schedules`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec import structs

from tiflow.base import ids
from tiflow.base.arguments import check_type
from tiflow.base.startup import Deferred
from tiflow.client.connection import Connection
from tiflow.client.job import Job
from tiflow.errors import NotFound
from tiflow.rpc import api
from tiflow.spec.model import JobSpec
from tiflow.spec.options import FollowUp
from tiflow.views.records import ScheduleInfo

if TYPE_CHECKING:
    from tiflow.client.shipping import ship as shipping
    from tiflow.spec import job_file
else:  # most commands do not need them
    job_file = Deferred("tiflow.spec.job_file")
    shipping = Deferred("tiflow.client.shipping.ship")


class Schedules:
    """The schedules of a cluster, which start jobs at the times of a cron expression.

    Example::

        spec = tiflow.load_job("report.toml")
        client.schedules.create("nightly", spec, "30 2 * * *", timezone="Europe/Berlin")
    """

    def __init__(self, client: Connection) -> None:
        self._client = client
        self._masters = client._masters

    def create(
        self,
        name: str,
        spec: JobSpec,
        cron: str,
        *,
        timezone: str = "UTC",
        overlap: str = "skip",
        missed: str = "skip",
        paused: bool | None = None,
        replace: bool = False,
        project: str = "",
        on_failure: FollowUp | None = None,
        on_success: FollowUp | None = None,
        dry_run: bool = False,
    ) -> ScheduleInfo:
        """Create a schedule.

        Each run is a job with an id such as `nightly-20261125T013000Z`. Files that contain the items are read at each
        run, by an executor.

        Args:
            name: Name of the schedule.
            spec: Description of the job. Its id is ignored.
            cron: Cron expression with five fields, or with six fields, of which the first is the second.
            timezone: Name of the time zone in which `cron` is evaluated.
            overlap: What to do if the previous run has not ended: "skip" the new run, "allow" both, or "replace" the
                previous run, which is canceled.
            missed: What to do about times more than a minute ago at which there was no leader: "skip" them, or
                "run-once" to start a single run for all of them.
            paused: Whether the schedule is paused. By default, a schedule that is replaced stays paused if it is.
            replace: If the schedule exists, replace its job and all its settings. It keeps its runs.
            project: See `Client.start`.
            on_failure: See `Client.start`. It also reports a run that could not start.
            on_success: See `Client.start`.
            dry_run: Change nothing, and return the schedule as it would be, with its next five times.

        Raises:
            InvalidArgument: An argument is invalid, or `cron` never fires. The message names the argument, its value
                and the remedy.
            AlreadyExists: Another schedule has the same name, and `replace` is not set.
        """
        check_type("name", name, str)
        check_type("spec", spec, JobSpec)
        spec = job_file.with_options(spec, {"on_failure": on_failure, "on_success": on_success})
        request = api.CreateSchedule(
            name=name,
            spec=job_file.in_project(structs.replace(spec, id=name), project, self._client.project),
            cron=cron,
            timezone=timezone,
            overlap=overlap,
            missed=missed,
            paused=paused,
            replaces=replace,
            token=ids.new_uid(
                self._client._rng
            ),  # generated once, so that a repeated request finds the same schedule
            dry_run=dry_run,
        )
        upload = self._client._new_upload(request.spec.project, dry_run=dry_run)
        with shipping.shipped(request.spec, upload, name) as spec:
            return self._masters.call(structs.replace(request, spec=spec))

    def get(self, name: str, *, times: int = 1) -> ScheduleInfo:
        """Return a schedule with its next `times` runs, at most 100. Raises NotFound."""
        return self._masters.call(api.GetSchedule(name=name, times=times))

    def list(self) -> tuple[ScheduleInfo, ...]:
        """List all schedules, sorted by name."""
        return self._masters.call(api.ListSchedules())

    def pause(self, name: str) -> ScheduleInfo:
        """Pause a schedule. Current runs continue. Raises NotFound."""
        return self._masters.call(api.PauseSchedule(name=name))

    def resume(self, name: str) -> ScheduleInfo:
        """Resume a paused schedule with its next time from now on. Raises NotFound."""
        return self._masters.call(api.ResumeSchedule(name=name))

    def delete(self, name: str) -> None:
        """Delete a schedule, but not its runs."""
        self._masters.call(api.DeleteSchedule(name=name), done_if=NotFound)

    def trigger(self, name: str) -> Job[Any]:
        """Start a run now, even if another one has not ended or the schedule is paused. Raises NotFound."""
        with ids.submission_token() as token:
            job = self._masters.call(api.TriggerSchedule(name, token, self._client._clock.now_ms()))
        return Job(self._client, job.id, job.uid)
