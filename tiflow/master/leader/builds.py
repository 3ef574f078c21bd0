"""Records the environment builds that heartbeats report as events of their jobs."""

from contextlib import suppress

from tiflow.errors import TiflowError
from tiflow.master.replica.proposer import Proposer
from tiflow.master.sessions.session import Session
from tiflow.sched.state.commands import NoteBuild
from tiflow.sched.state.commit import State
from tiflow.spec.packages import BUILDING

EXECUTORS_MAX = 10  #: maximum number of build events per job and term; more would add no information
JOBS_MAX = 10_000


class Builds:
    """The builds that this leader has recorded. A new leader records the running builds again."""

    def __init__(self, proposer: Proposer) -> None:
        self._proposer = proposer
        self._noted: dict[int, set[str]] = {}  #: names of executors by job uid, oldest first

    def take_new(self, state: State, session: Session) -> list[NoteBuild]:
        """Return commands for the builds of an executor that have no event yet."""
        commands = []
        for uid, activity in session.preparing.items():
            if activity == BUILDING and uid in state.job_ids:
                names = self._noted.setdefault(uid, set())
                if session.name not in names and len(names) < EXECUTORS_MAX:
                    names.add(session.name)
                    commands.append(NoteBuild(uid, session.name))
                if len(self._noted) > JOBS_MAX:
                    del self._noted[next(iter(self._noted))]
        return commands

    async def note(self, command: NoteBuild) -> None:
        with suppress(TiflowError):  # nothing depends on the event
            await self._proposer.propose_internal(command)
