"""Management of masters and executors: `client.admin`."""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing

from msgspec.structs import replace

from tiflow.base.arguments import check_type
from tiflow.base.values import duration_ms, split_commas
from tiflow.client.admin.audit import Audit
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.rpc import api
from tiflow.rpc.race import race
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security.principal import Principal
from tiflow.spec.model import TIMEOUT_MS_MAX
from tiflow.spec.options import Duration
from tiflow.views.alerts import alerts_of
from tiflow.views.attempts import PlacedTask
from tiflow.views.diagnosis import Diagnosis
from tiflow.views.events import ClusterEvent
from tiflow.views.executors import STATES, matches
from tiflow.views.health import leader_of
from tiflow.views.overview import ClusterOverview, Dashboard, Problem
from tiflow.views.records import ExecutorInfo, HoldInfo, MasterInfo

OVERVIEW_S_MAX = 2.5  #: a master waits 1 s for others that hang
TASKS_PER_PAGE = 1_000


class Admin:
    """The masters, the executors and the audit log of a cluster: `client.admin`."""

    def __init__(self, masters: MasterChannel) -> None:
        self._masters = masters
        self.audit = Audit(masters)  #: the audit log; see `Audit`

    def whoami(self) -> Principal:
        """Return the name, the role and the projects of this client."""
        return self._masters.call(api.GetCaller())

    def revoke_certificates(self, name: str) -> int:
        """Refuse all certificates of the user or the executor with this name.

        Returns:
            The number with which `tiflow cert issue --after-revocation` creates a valid one again.
        """
        return self._masters.call(api.RevokeCertificates(name))

    def close_joining(self) -> None:
        """End the hour in which executors can join a new cluster without a token. This cannot be undone."""
        self._masters.call(api.CloseJoining())

    def executors(
        self, *, state: str | Sequence[str] = (), labels: Mapping[str, str] | None = None
    ) -> tuple[ExecutorInfo, ...]:
        """List the registered executors, including those that are gone.

        Args:
            state: Only executors in one of these states: alive, draining, drained or gone.
            labels: Only executors with all of these labels.
        """
        check_type("state", state, str | Sequence[str])
        check_type("labels", labels, Mapping[str, str] | None)
        states = split_commas(state)
        for wrong in set(states) - set(STATES):
            raise InvalidArgument(f"state = {wrong}: must be one of {', '.join(STATES)}")
        return tuple(one for one in self._masters.call(api.ListExecutors()) if matches(one, states, labels or {}))

    def executor_tasks(self, name: str) -> tuple[PlacedTask, ...]:
        """List the tasks of your projects that are placed on an executor, the oldest first. Raises NotFound."""
        tasks = page = self._masters.call(api.ListExecutorTasks(name, limit=TASKS_PER_PAGE))
        while len(page) == TASKS_PER_PAGE:
            start = page[-1].placement, page[-1].index + 1
            tasks += (page := self._masters.call(api.ListExecutorTasks(name, start, TASKS_PER_PAGE)))
        return tasks

    def executor_log(self, name: str) -> str:
        """Return the last 256 KiB of an executor's own log. This needs the role admin, but no leader.

        Raises:
            NotFound: The executor does not exist.
            FailedPrecondition: The executor is gone, or does not answer.
        """
        host = self._masters.call(api.ReportExecutor(name))
        if host.error:
            raise FailedPrecondition(
                f"the log of executor {name} cannot be read: {host.error}; read it on its machine, {host.address}"
            )
        return host.log or ""

    def diagnose(self, *, data_dir: str = "", bundle: str = "") -> Diagnosis:
        """Check the masters, the executors and this client, as `tiflow doctor` does. An outage raises no error.

        Args:
            data_dir: Also check this machine, and the disk of this directory.
            bundle: Also write a .tar.gz archive for a bug report to this file. What looks like a secret is masked.

        Raises:
            FailedPrecondition: The bundle cannot be written.
        """
        from tiflow.client.doctor import diagnose

        check_type("data_dir", data_dir, str)
        check_type("bundle", bundle, str)
        return diagnose(self._masters, data_dir, bundle)

    def drain(self, name: str, *, deadline: Duration | None = None) -> ExecutorInfo:
        """Place no more tasks on an executor, also after a restart, until `undrain`.

        The members of long-running jobs are moved to other executors at once.

        Args:
            name: Name of the executor.
            deadline: Time after which running tasks are stopped and placed elsewhere. This does not count as a
                failure. Default: they run to their end. A repeated call can only shorten the deadline.

        Raises:
            NotFound: The executor does not exist.
        """
        deadline_ms = None if deadline is None else duration_ms(deadline, "deadline", 0, TIMEOUT_MS_MAX)
        return self._masters.call(api.DrainExecutor(name=name, deadline_ms=deadline_ms))

    def undrain(self, name: str) -> ExecutorInfo:
        """Place tasks on a drained executor again. Raises NotFound."""
        return self._masters.call(api.UndrainExecutor(name=name))

    def raft_status(self) -> tuple[MasterInfo, ...]:
        """Return the state of each master."""
        return race(self._masters, api.RaftStatus(all=True), lambda found: leader_of(found) is not None)

    def overview(self) -> ClusterOverview:
        """Return the masters, what needs attention, and whether work is going through.

        Without a leader, a master answers from its own copy, and the result is `stale`. Masters that hang delay the
        answer by about a second.

        Raises:
            Unavailable: No master answers within 2.5 s.
        """
        found = race(self._masters, api.GetStatus(), lambda found: not found.stale, OVERVIEW_S_MAX)
        return replace(found, alerts=alerts_of(found))

    def acknowledge(self, name: str) -> tuple[Problem, ...]:
        """Take the failures of a job or a schedule out of the overview, for everybody, and return them.

        For a run of a schedule, that includes the runs that failed before it. Later failures show again. The job
        itself does not change.

        Raises:
            NotFound: There is no such job or schedule.
            FailedPrecondition: It has no failure. A job that waits, for example, needs attention until it runs.
        """
        return self._masters.call(api.Acknowledge(name))

    def acknowledge_executor(self, name: str) -> tuple[Problem, ...]:
        """Like `acknowledge`, for an executor that was lost. This needs the role operator."""
        return self._masters.call(api.AcknowledgeExecutor(name))

    def acknowledge_all(self) -> None:
        """Acknowledge all failures so far in your projects. With the role operator, that includes lost executors."""
        self._masters.call(api.AcknowledgeAll(self._masters.call(api.GetOverview()).revision or 0))

    def cluster_events(
        self, *, job: str | Sequence[str] = "", tail: int = 100, follow: bool = False
    ) -> Iterator[ClusterEvent]:
        """Yield the recent events of jobs, executors, schedules and the leader, the oldest first.

        Any master answers, also without a leader. Each keeps 10,000 events in memory; `Job.history` has all events
        of a job.

        Args:
            job: Only the events of the job with this id, or of several jobs.
            tail: Maximum number of past events.
            follow: Whether to wait for new events forever, also while no master answers. No event is lost or
                repeated when a master fails, unless the event "reset" says so.
        """
        from tiflow.client.admin.events import EventReader

        check_type("job", job, str | Sequence[str])
        check_type("tail", tail, int)
        return EventReader(self._masters, job, tail).read(follow=follow)

    def dashboard(self, job: str = "", *, with_token: bool = False) -> Dashboard:
        """Return the address of a dashboard that this machine can reach.

        Args:
            job: Id of the job to show. Default: the overview.
            with_token: Whether to add an address that logs in. It contains the token of this client.

        Raises:
            FailedPrecondition: No master has an HTTP port.
        """
        from tiflow.client.admin.dashboard import find_dashboard

        check_type("job", job, str)
        return find_dashboard(self._masters, self.raft_status(), job, with_token=with_token)

    def finalize_upgrade(self) -> int:
        """Finalize an upgrade, if one is pending, and return the format of the log. This enables the new features,
        and masters can no longer go back to the previous release.

        Raises:
            FailedPrecondition: A master runs an older release or is unreachable. Nothing has changed.
        """
        return self._masters.call(api.FinalizeUpgrade())

    def backup(self) -> Iterator[bytes]:
        """Yield the parts of a backup of the masters' state. `tiflow cluster backup` writes them to a file."""
        with closing(self._masters.stream(api.BackupCluster, limit_s=None)) as parts:
            yield from parts

    def hold(
        self, duration: Duration, *, new_masters: str | Sequence[str] = (), timeout: Duration = 15.0
    ) -> HoldInfo:
        """Let executors keep their tasks even if all masters stop. Check `unconfirmed` of the result before that.

        A hold can be extended, but not ended early. The tasks of a machine that dies meanwhile wait for its end.

        Args:
            duration: Duration from now, at most one hour.
            new_masters: Further addresses at which executors look for masters.
            timeout: Time limit for executors to confirm the hold.

        Raises:
            FailedPrecondition: The hold was over before all executors had confirmed it.
        """
        hold_ms = duration_ms(duration, "duration", api.HOLD_MS_MIN, api.HOLD_MS_MAX)
        timeout_ms = duration_ms(timeout, "timeout")
        self._masters.call(api.HoldCluster(hold_ms, tuple(split_commas(new_masters))))
        until_s = time.monotonic() + timeout_ms / 1_000
        while (hold := self._masters.call(api.GetOverview()).hold) is not None:
            if not hold.unconfirmed or time.monotonic() >= until_s:
                return hold
            time.sleep(0.2)
        raise FailedPrecondition(f"the hold of {hold_ms / 1_000:g} s ended before it was confirmed; use a longer one")

    def transfer_leadership(self, to: str = "") -> str:
        """Transfer the leadership to another master, and return the address of the new leader.

        Args:
            to: Name or address of the new leader. Default: the follower with the most complete log.

        Raises:
            InvalidArgument: `to` is not a master of the cluster.
            Unavailable: The master did not become the leader in time.
        """
        for master in self.raft_status() if to else ():
            if to in (master.name, master.address):
                to = master.address
        return self._masters.call(api.RaftTransfer(to=to)).address

    def raft_snapshot(self) -> dict[str, int]:
        """Let all reachable masters write a snapshot. Return the last log index in each one, by master address."""
        indexes = {}
        for master in self.raft_status():
            if master.role != "unreachable":
                with self._masters.only(master.address, self._masters.timeout_s) as channel:
                    indexes[master.address] = channel.call(api.RaftSnapshot())
        return indexes
