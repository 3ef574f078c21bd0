"""The driver of job masters and workers of job types (members). Each member is a separate Python process."""

from tiflow.exec.agent.actions import Action, Perform, Run
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import persist
from tiflow.exec.guardian.protocol import (
    ChildEnded,
)
from tiflow.exec.linux import procs
from tiflow.exec.linux.procs import now
from tiflow.exec.run.members import MemberProcess, Members
from tiflow.exec.run.programs import Outcome, ProgramDriver
from tiflow.exec.worker import member_protocol
from tiflow.spec.failures import cut
from tiflow.spec.model import ERROR_CHARS_MAX, Result


class MemberDriver(ProgramDriver[MemberProcess]):
    def __init__(self, context: ExecutorContext, perform: Perform) -> None:
        super().__init__(context, perform)
        self.members = Members(context)

    def start(self, run: Run) -> list[Action]:
        """Start a process that runs `tiflow.exec.worker.member.main`."""
        member = MemberProcess(self._context, self._new_token("m"), run)
        self._launch(member, procs.tiflow_program("worker.member"), self._environment(member, {}))
        self.members.begin(member)
        return []

    def terminate(self, slot: int, reason: str) -> None:
        """Send the member a message with the reason, instead of a signal."""
        if slot in self.busy:
            self.members.stop(self.busy[slot], reason)

    def forget_all(self) -> None:
        for member in self.busy.values():
            self.members.forget(member)
        super().forget_all()

    async def _finish(self, member: MemberProcess, end: ChildEnded, kill_reason: str) -> None:
        ended = now()
        await self.members.ended(member)
        if not self._is_current(member):
            return
        run = member.run
        outcome = self._outcome(end, kill_reason)
        last = await self._persist_result(member, outcome)
        if not self._is_current(member):
            return
        if member.end is None:
            member.note(f"tiflow: {last.error}")
            self._mark_shared(run)
        else:
            outcome.exit_code = 0  # the member has reported its end, so its exit code says nothing
        self._close(member)

        error = run.assignment.mask().text(last.error)[:ERROR_CHARS_MAX]
        if not error and last.result is None:
            error = "stopped"
        outcome.error = cut(member.box.explain(error, "")) if error else ""
        outcome.final = outcome.final or last.final
        outcome.result = last.result
        if outcome.exit_code > 0:
            outcome.last_line = member.last_line.text()
        if outcome.error:
            self._log_failure(run, outcome.error)
        self._report(member, outcome, ended)

    async def _persist_result(self, member: MemberProcess, outcome: Outcome) -> member_protocol.End:
        """Move the member's result out of its box. Return the end that it has reported, or a failure."""
        if member.end is None:
            return member_protocol.End(error=outcome.error or "the process exited without reporting a result")
        result = member.end.result

        async def store() -> Result | None:
            persist.store_result(member.box.path, persist.task_of(member.run, member.run.start), result)
            return result

        try:
            await self._store_result(member, store)
        except Exception as problem:  # noqa: BLE001  see `_describe_problem`
            return member_protocol.End(error=self._describe_problem(member.run, problem))
        return member.end
