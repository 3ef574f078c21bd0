"""A `fake` job on a cluster, and its source, with which the counts of the workers are compared."""

from collections.abc import Collection
from types import TracebackType
from typing import Any, Self

from tests.support.cluster import SLOWDOWN, Cluster, eventually
from tiflow.job_types.fake.judge import behind
from tiflow.job_types.fake.source import Source, SourceServer
from tiflow.views.records import MemberInfo

WORKERS = 4
EXACT_S = 60.0


class FakeJob:
    """The source runs inside the `with` block. At its end the job is canceled and deleted, unless the test failed."""

    def __init__(self, cluster: Cluster, **config: Any) -> None:
        self.cluster = cluster
        self.config = {"worker-count": WORKERS, "tick-interval": "100ms", **config}
        self.workers: int = self.config["worker-count"]
        self.changes = 0

    def __enter__(self) -> Self:
        self._server = SourceServer(("127.0.0.1", 0)).__enter__()
        try:
            config = {"source-url": self._server.url, **self.config}
            self.handle = self.cluster.client().start({"type": "fake", "config": config})
        except BaseException:
            self._server.__exit__(None, None, None)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if error is None:
                self.handle.cancel()
                self.handle.wait(timeout=30 * SLOWDOWN)
                self.handle.delete()
        finally:
            self._server.__exit__(kind, error, trace)

    # ---- changes and faults

    def change(self, times: int = 5) -> None:
        """Change the value of each key `times` times."""
        for _ in range(times):
            self.changes += 1
            for number in range(self.workers):
                self._server.source.put(f"key-{number}", f"value {self.changes}")

    def restart_source(self) -> None:
        """Replace the source by an empty one at the same address."""
        self._server.source = Source()

    def kill_process(self, name: str) -> None:
        """Send SIGKILL to the processes of a member, but not to its executor."""
        self.cluster.signal_member(self.handle.id, name)

    # ---- state

    def members(self) -> dict[str, MemberInfo]:
        return {member.name: member for member in self.handle.info().members}

    def attempts(self) -> dict[str, int]:
        return {name: member.attempt for name, member in self.members().items()}

    def executor_of(self, name: str) -> str:
        return self.members()[name].executor

    def all_run(self) -> bool:
        members = self.members()
        return len(members) == self.workers + 1 and all(one.state == "running" for one in members.values())

    def is_in_charge(self) -> bool:
        """Whether the newest attempt of the job master runs, and has reported that it knows all workers."""
        master = self.members()["master"]
        reported = (master.status.get("attempt"), master.status.get("workers"))
        return master.state == "running" and reported == (master.attempt, self.workers)

    def wait_running(self, within_s: float = 20.0) -> None:
        eventually(self.all_run, within_s)

    def assert_exact(self, within_s: float = EXACT_S) -> None:
        """Change the source, and wait until all workers have counted all changes and saved them in their checkpoints.

        The source then drops its history, so that a worker that loses its checkpoint cannot count again from zero."""
        self.change()
        eventually(self.is_exact, within_s, retry=(AssertionError, KeyError))
        for key, one in self._server.source.counts().items():
            self._server.source.forget(key, one["revision"])

    def is_exact(self) -> bool:
        """Whether all counts are exact and saved in checkpoints. Raises Miscounted if waiting cannot help."""
        lagging = behind(self._statuses(), self._server.source.counts())
        assert not lagging, lagging
        return True

    def counts_are_right(self, may_lag: Collection[str] = ()) -> bool:
        """Like `is_exact`, but ignore checkpoints. `may_lag`: names of workers whose counts may be too low."""
        lagging = behind(self._statuses(), self._server.source.counts(), kept=False)
        names = {f"key-{number}": f"worker-{number}" for number in range(self.workers)}
        assert not {key for key in lagging if names[key] not in may_lag}, lagging
        return True

    def _statuses(self) -> dict[str, dict[str, Any]]:
        return {one.status["key"]: one.status for one in self.members().values() if "key" in one.status}
