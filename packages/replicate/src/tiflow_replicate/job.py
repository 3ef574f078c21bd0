"""The job master of a `replicate` job: runs the prechecks, declares the workers, and reports on the whole."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, TypeVar

import msgspec
from msgspec import Struct, json

from tiflow import NotFound
from tiflow.errors import Unavailable
from tiflow.framework import Final, JobMaster, Request, WorkerSpec, WorkerView
from tiflow_replicate.chunks.checking import begin_check
from tiflow_replicate.config import Config
from tiflow_replicate.database import NO_SUCH_TABLE, Blocked, SqlError
from tiflow_replicate.members import Chunks, Follow
from tiflow_replicate.prechecks import Finding, run_prechecks
from tiflow_replicate.problems import Problem, start_over
from tiflow_replicate.state import State
from tiflow_replicate.status import Overview, Summary, check_of, read_overview, shortened, tables_of

POLL_S = 0.25
TIMEOUT_S = 30.0  #: for an answer of the target
CONNECT_WAIT_S = 5.0  #: how long a new job waits for a server that does not answer
SLOT_WAIT_S = 5.0  #: how long a follower waits for a slot before the workers for chunks give up theirs
OWNER_KEY, WARNINGS_KEY = "owner", "warnings"
#: a worker fails only if it is killed or has a bug, and each second of backoff is one of lag
RETRY: dict[str, Any] = {"retries": -1, "backoff": 0.2, "backoff_max": 2}

T = TypeVar("T")


class CheckRequest(Struct, forbid_unknown_fields=True):
    repair: bool = False


class SkipRequest(Struct, forbid_unknown_fields=True):
    source: str | None = None


class Replicate(JobMaster):
    """Copies MySQL or MariaDB databases and follows their changes. docs/replicate.md describes it."""

    kinds = {"follow": Follow, "chunks": Chunks}
    updatable = tuple(
        one.encode_name
        for one in msgspec.structs.fields(Config)
        if one.name not in ("name", "task_mode", "meta_schema")
    )

    @classmethod
    def check(cls, config: dict[str, Any]) -> None:
        Config.of(config)

    async def on_start(self) -> None:
        self._settings = Config.of(self.config)
        self._thread = ThreadPoolExecutor(1, "target")
        self._state: State | None = None
        self._problem = Problem("", self.log)
        self._summary = Summary(self._settings, self.job_id, await self.load(WARNINGS_KEY, []))
        self._overview = Overview()
        self._followers_ran_s = time.monotonic()
        self._is_ready = False
        self._publish()
        self.route("GET", "/status", self._get_status)
        self.route("GET", "/tables", self._get_tables)
        self.route("GET", "/check", self._get_check)
        self.route("POST", "/check", self._post_check)
        self.route("POST", "/skip", self._post_skip)

    async def on_status(self, worker: WorkerView) -> None:
        self._summary.see_status(worker, time.monotonic())

    async def run(self) -> dict[str, int]:
        async with asyncio.TaskGroup() as tasks:
            publishing = tasks.create_task(self._publish_forever())  # also while the target does not answer
            await self._prepare()
            self._is_ready = True
            result = await self._supervise()
            publishing.cancel()
        self._publish()
        return result

    async def _supervise(self) -> dict[str, int]:
        declared = None
        while True:
            try:
                overview = self._overview = await self._with_state(self._poll)
                self._problem.clear()
                if self._settings.task_mode == "full" and overview.phase == "following":
                    return overview.result()
                if (wanted := self._wanted_workers(overview)) != declared:
                    await self.set_workers(declared := wanted)
            except (Blocked, SqlError) as error:
                self._problem.note(error)
            await asyncio.sleep(POLL_S)

    # ---- the start

    async def _prepare(self) -> None:
        """Run the prechecks for the sources that are new, and create the state. A job that has begun waits for the
        target for as long as it takes; a new one fails soon, since its address may be wrong."""
        settings, is_new = self._settings, await self.load(OWNER_KEY) != self.job_id
        give_up_s = time.monotonic() + CONNECT_WAIT_S
        while True:
            try:
                known = await asyncio.to_thread(_known_sources, settings)
                if sources := [one for one in settings.mysql_instances if one.source_id not in known]:
                    findings = await asyncio.to_thread(run_prechecks, settings, sources)
                    if any(one.is_temporary for one in findings) and time.monotonic() < give_up_s:
                        await asyncio.sleep(POLL_S)
                        continue
                    self._refuse(findings)
                    self._summary.warnings = [str(one) for one in findings]
                    await self.save(WARNINGS_KEY, self._summary.warnings)
                await asyncio.to_thread(_create_state, settings, self.job_id, is_new)
                return await self.save(OWNER_KEY, self.job_id)
            except (Blocked, SqlError) as error:
                is_temporary = isinstance(error, SqlError) and error.is_temporary
                if is_new and not (is_temporary and time.monotonic() < give_up_s):
                    self._refuse(await asyncio.to_thread(run_prechecks, settings))
                    raise Final(str(error)) from None
                self._problem.note(error)
                await asyncio.sleep(POLL_S)

    def _refuse(self, findings: list[Finding]) -> None:
        """Raise Final if one of the findings is fatal."""
        if fatal := [f"- [{one.item}] {one}" for one in findings if one.fatal]:
            for one in findings:
                self.log.error("precheck_failed", item=one.item, finding=str(one), fatal=one.fatal)
            # the error of a job is cut after 1,000 characters
            head = (
                f"{len(fatal)} of the prechecks failed; `tiflow replicate precheck FILE` lists all. Then run "
                f"`tiflow job retry {self.job_id}`."
            )
            raise Final("\n".join([head, *fatal]))

    # ---- afterwards

    def _poll(self, state: State) -> Overview:
        settings = self._settings
        try:
            overview = read_overview(state)
        except SqlError as error:
            if error.code in NO_SUCH_TABLE:
                raise Final(
                    f"the schema {state.schema} is gone from the target; restart the job to begin again"
                ) from None
            raise
        if overview.owner != self.job_id:
            raise Final(f'the job {overview.owner} has taken over the replication with name = "{settings.name}"')
        if settings.check_after_copy and overview.has_unchecked and overview.phase == "following":
            with suppress(ValueError):  # the copy of another table has just begun
                # rows that were in the target before must not be deleted as extra
                begin_check(settings, state, repair=not settings.ignores("target_empty"), only_new=True)
            return read_overview(state)
        return overview

    def _wanted_workers(self, overview: Overview) -> dict[str, WorkerSpec]:
        settings, now_s = self._settings, time.monotonic()

        def spec(kind: str, **config: str) -> WorkerSpec:
            return WorkerSpec({"job": self.config, **config}, kind, settings.worker_selectors, **RETRY)

        followers = {
            f"follow-{one.source_id}": spec("follow", source=one.source_id) for one in settings.mysql_instances
        }
        if not any(worker.state == "waiting" for name, worker in self.workers.items() if name in followers):
            self._followers_ran_s = now_s
        # Chunks wait for the followers, so they must not take their slots.
        are_followers_placed = self.workers.keys() >= followers.keys() and now_s < self._followers_ran_s + SLOT_WAIT_S
        # The first ones start while the tables are searched, which saves their start-up time.
        is_first_copy = overview.phase == "copying" and not overview.tables
        count = settings.pool_size if is_first_copy or overview.has_chunks else 0
        count *= are_followers_placed
        return followers | {f"chunks-{number}": spec("chunks") for number in range(count)}

    async def _publish_forever(self) -> None:
        while True:
            self._publish()
            await asyncio.sleep(POLL_S)

    def _publish(self) -> None:
        status = self._status = self._summary.status(self._overview, self.workers, self._problem, time.monotonic())
        self.report(shortened(status))
        for source, one in status["sources"].items():
            if one["lag_s"] is not None:
                self.gauge("replicate_lag_seconds", one["lag_s"], source=source)
        self.gauge("replicate_waiting", "waiting" in status)
        self.gauge("replicate_copy_progress", self._overview.copy_progress)
        self.gauge("replicate_check_different_rows", self._overview.different - self._overview.repaired)

    async def _with_state(self, work: Callable[[State], T]) -> T:
        def run() -> T:
            try:
                if self._state is None:
                    self._state = State(self._settings, timeout_s=TIMEOUT_S)
                return work(self._state)
            except SqlError:
                if self._state is not None:
                    self._state.close()
                self._state = None
                raise

        return await asyncio.get_running_loop().run_in_executor(self._thread, run)

    # ---- routes

    async def _answer(self, work: Callable[[State], T]) -> T:
        if not self._is_ready:
            raise Unavailable("the job is starting; retry")
        try:
            return await self._with_state(work)
        except (Blocked, SqlError) as error:
            raise Unavailable(str(error)) from None

    async def _get_status(self, request: Request) -> dict[str, Any]:
        return self._status

    async def _get_tables(self, request: Request) -> dict[str, Any]:
        return {"tables": await self._answer(tables_of) if self._is_ready else []}

    async def _get_check(self, request: Request) -> dict[str, Any]:
        if (check := await self._answer(check_of)) is None:
            raise NotFound(f"no check has run; start one with `tiflow replicate check {self.job_id}`")
        return check

    async def _post_check(self, request: Request) -> dict[str, Any]:
        repair = json.decode(request.body or b"{}", type=CheckRequest).repair
        return {"number": await self._answer(lambda state: begin_check(self._settings, state, repair=repair))}

    async def _post_skip(self, request: Request) -> dict[str, Any]:
        wanted = json.decode(request.body or b"{}", type=SkipRequest).source
        stopped = {
            name.removeprefix("follow-"): worker.status["stopped_at"]
            for name, worker in self.workers.items()
            if "stopped_at" in worker.status and wanted in (None, name.removeprefix("follow-"))
        }
        if not stopped:
            which = "no source has" if wanted is None else f"the source {wanted!r:.80} has not"
            raise ValueError(
                f"{which} stopped at a statement that can be skipped; see `tiflow job get {self.job_id}`"
            )
        if len(stopped) > 1:
            raise ValueError(f"several sources have stopped: {', '.join(stopped)}; name one with --source")
        ((source, at),) = stopped.items()
        query = "UPDATE sources SET skipped = %s WHERE source = %s"
        await self._answer(lambda state: state.run(query, at["transaction"], source))
        self.log.warning("transaction_skipped", source=source, **at)
        return {"source": source, "skipped": at["statement"]}


def _known_sources(config: Config) -> set[str]:
    with State(config, timeout_s=TIMEOUT_S, use=False) as state:
        return state.known_sources()


def _create_state(config: Config, job_id: str, claim: bool) -> None:
    with State(config, timeout_s=TIMEOUT_S, use=False) as state:
        state.create(job_id, claim=claim)
        if claim and config.task_mode == "full" and read_overview(state).phase == "following":
            raise Final(
                f'the copy with name = "{config.name}" was completed earlier. To copy again, {start_over(config)}'
            )
