"""The job master of a `replicate` job: runs the prechecks, declares the workers, and reports on the whole."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, TypeVar

import msgspec
from msgspec import Struct, json

from tiflow import NotFound
from tiflow.errors import Unavailable
from tiflow.framework import Final, JobMaster, Request, WorkerSpec, WorkerView
from tiflow_replicate.config import Config
from tiflow_replicate.database import NO_SUCH_TABLE, Blocked, SqlError
from tiflow_replicate.members import Chunks, Follow
from tiflow_replicate.prechecks import Finding, run_prechecks
from tiflow_replicate.problems import Problem, start_over
from tiflow_replicate.state import State
from tiflow_replicate.status import Overview, Summary, read_overview, shortened, tables_of
from tiflow_replicate.user_requests import Cutover, Requests, read_report

POLL_S = 0.25
TIMEOUT_S = 30.0  #: how long to wait for a response from the target
CONNECT_WAIT_S = 5.0  #: how long a new job waits for a server that does not answer
SLOT_WAIT_S = 5.0  #: how long a follower waits for a slot before the chunk workers give up their slots
RESULT_TABLES = 50  #: how many tables of a cut-over's report are kept in the job's result
LINGER_S = 10.0  #: how long idle chunk workers stay, since one schema change often follows another
#: how long a check waits for a follower that is stopped, and for one whose server does not answer
STOPPED_WAIT_S, RETRYING_WAIT_S = 3.0, 30.0
OWNER_KEY, WARNINGS_KEY = "owner", "warnings"
#: a worker fails only if it is killed or has a bug, and each second of backoff adds a second of lag
RETRY: dict[str, Any] = {"retries": -1, "backoff": 0.2, "backoff_max": 2}

T = TypeVar("T")


class CheckRequest(Struct, forbid_unknown_fields=True):
    repair: bool = False


class SourceRequest(Struct, forbid_unknown_fields=True):
    source: str | None = None


class Replicate(JobMaster):
    """Copies MySQL or MariaDB databases and follows their changes. packages/replicate/MANUAL.md describes it."""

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
        self._chunks_until_s = 0.0
        self._stopped_s: dict[str, float] = {}  #: when each follower's current error began
        self._is_ready = False
        self._publish()
        self.route("GET", "/status", self._get_status)
        self.route("GET", "/tables", self._get_tables)
        self.route("GET", "/check", self._get_check)
        self.route("POST", "/check", self._post_check)
        self.route("POST", "/cutover", self._post_cutover)
        self.route("POST", "/resync", self._post_resync)
        self.route("POST", "/skip", self._post_skip)

    async def on_status(self, worker: WorkerView) -> None:
        self._summary.see_status(worker, time.monotonic())

    async def run(self) -> dict[str, Any]:
        async with asyncio.TaskGroup() as tasks:
            publishing = tasks.create_task(self._publish_forever())  # even while the target is not responding
            await self._prepare()
            self._is_ready = True
            result = await self._supervise()
            publishing.cancel()
        self._publish()
        return result

    async def _supervise(self) -> dict[str, Any]:
        declared = None
        while True:
            try:
                overview = self._overview = await self._with_state(partial(self._poll, self._stopped_sources()))
                self._problem.clear()
                if self._settings.task_mode == "full" and overview.phase == "following" and not overview.problems:
                    return overview.result()
                if overview.is_cut_over:
                    report = await self._with_state(read_report) or {}
                    return overview.result() | {"cutover": report | {"tables": report["tables"][:RESULT_TABLES]}}
                if (wanted := self._wanted_workers(overview)) != declared:
                    await self.set_workers(declared := wanted)
            except (Blocked, SqlError) as error:
                self._problem.note(error)
            await asyncio.sleep(POLL_S)

    # ---- the start

    async def _prepare(self) -> None:
        """Run the prechecks for new sources, and create the state.

        A job that has already begun waits for the target indefinitely. A new job fails quickly, because the address
        may be wrong.
        """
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
                    # The followers keep the warnings about single tables up to date.
                    self._summary.warnings = [str(one) for one in findings if one.item != "table_schema"]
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
                f"{len(fatal)} of the prechecks failed; `tiflow replicate precheck FILE` lists them all. Then run "
                f"`tiflow job retry {self.job_id}`."
            )
            raise Final("\n".join([head, *fatal]))

    # ---- afterwards

    def _poll(self, stopped: list[str], state: State) -> Overview:
        settings = self._settings
        try:
            owner = state.value("SELECT owner FROM job")
        except SqlError as error:
            if error.code in NO_SUCH_TABLE:
                raise Final(
                    f"the schema {state.schema} is gone from the target; restart the job to begin again"
                ) from None
            raise
        if owner != self.job_id:
            raise Final(f'the job {owner} has taken over the replication with name = "{settings.name}"')
        Requests(settings, state).advance(stopped)
        return read_overview(state)

    def _stopped_sources(self) -> list[str]:
        """Return the errors for which a check or a cut-over gives up, instead of waiting for the followers."""
        now_s, reasons = time.monotonic(), []
        for name, worker in self.workers.items():
            wait_s = STOPPED_WAIT_S if "is_stopped" in worker.status else RETRYING_WAIT_S
            if worker.state != "running" or {"is_stopped", "is_retrying"}.isdisjoint(worker.status):
                self._stopped_s.pop(name, None)
            elif now_s > self._stopped_s.setdefault(name, now_s) + wait_s and "waiting" in worker.status:
                reasons.append(f"the source {name.removeprefix('follow-')} is stopped: {worker.status['waiting'][0]}")
        return reasons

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
        if overview.phase != "following":
            self._chunks_until_s = now_s + LINGER_S
        count = settings.pool_size if now_s < self._chunks_until_s else 0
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
        self.gauge("replicate_check_different_rows", self._overview.different)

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
        if (check := await self._answer(read_report)) is None:
            raise NotFound(f"no check has run; start one with `tiflow replicate check {self.job_id}`")
        return json.decode(json.encode(check).replace(b"<job>", self.job_id.encode()), type=dict[str, Any])

    async def _begin(self, begin: Callable[[Requests], int]) -> dict[str, Any]:
        self._stopped_s.clear()  # a user may just have removed the cause
        return {"number": await self._answer(lambda state: begin(Requests(self._settings, state)))}

    async def _post_check(self, request: Request) -> dict[str, Any]:
        repair = json.decode(request.body or b"{}", type=CheckRequest).repair
        return await self._begin(lambda requests: requests.begin_check(repair=repair))

    async def _post_cutover(self, request: Request) -> dict[str, Any]:
        options = json.decode(request.body or b"{}", type=Cutover)
        return await self._begin(lambda requests: requests.begin_cutover(options))

    async def _post_resync(self, request: Request) -> dict[str, Any]:
        wanted = json.decode(request.body or b"{}", type=SourceRequest).source
        source = self._only_source("is_stopped", wanted, "stopped")
        self.log.warning("resync", source=source)
        return await self._begin(lambda requests: requests.begin_resync(source))

    def _only_source(self, key: str, wanted: str | None, what: str) -> str:
        """Return the source whose follower has a key in its status. Raises ValueError unless there is exactly one."""
        found = [name.removeprefix("follow-") for name, worker in self.workers.items() if key in worker.status]
        found = [source for source in found if wanted in (None, source)]
        if not found:
            which = "no source has" if wanted is None else f"the source {wanted!r:.80} has not"
            raise ValueError(f"{which} {what}; see `tiflow replicate status {self.job_id}`")
        if len(found) > 1:
            raise ValueError(f"several sources have stopped: {', '.join(found)}; choose one with --source")
        return found[0]

    async def _post_skip(self, request: Request) -> dict[str, Any]:
        wanted = json.decode(request.body or b"{}", type=SourceRequest).source
        source = self._only_source("stopped_at", wanted, "stopped at a statement that can be skipped")
        at = self.workers[f"follow-{source}"].status["stopped_at"]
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
        overview = read_overview(state)
        is_copied = config.task_mode == "full" and overview.phase == "following" and not overview.problems
        if claim and (is_copied or overview.is_cut_over):
            raise Final(f'the replication "{config.name}" was completed earlier. To copy again, {start_over(config)}')
