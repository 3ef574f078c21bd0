"""Copies the large results of maps to a second machine, in packs. A map succeeds only once that is done.

Each executor joins the results of some rows into one blob, which is replicated like any other. The page of each row
then records its place in that blob. The packs are spare blobs, so they never cause a refusal.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import accumulate
from time import monotonic

import structlog
from msgspec.structs import replace

from tiflow.base import bitsets
from tiflow.daemon.eventloop import Wakeup
from tiflow.daemon.pacing import in_slices
from tiflow.daemon.tasks import first
from tiflow.errors import NoSpace, NotFound, TiflowError, Unavailable
from tiflow.master.blobs.replicator import CALL_S, BlobReplicator
from tiflow.master.executors.term import Term
from tiflow.master.replica.disk_reserve import ends_work
from tiflow.master.views import results
from tiflow.master.views.results import ROWS_PER_PAGE
from tiflow.rpc.api.blobs import PackResults
from tiflow.rpc.to_peers import Channels
from tiflow.sched.actions import maps
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.actions.quotas import data_quota
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.machine import Applied
from tiflow.sched.state.calls import Call
from tiflow.sched.state.parts import ResultCopy
from tiflow.sched.state.state import State
from tiflow.spec.data.blobs import PART_BYTES, Key, Use
from tiflow.spec.model import Blob

PACK_BYTES, PACK_RESULTS, PACK_ROWS = 8 << 20, 4_000, 200  #: a pack is full when it reaches one of these
#: A pack that is not full waits for more results for this long, or for this share of its job's age. That bounds both
#: the number of blobs and the work that a crash repeats.
FILL_S, FILL_SHARE = 10.0, 0.02
PAUSE_S = 0.5
FAILING_S_MAX = 60.0  #: if no machine takes the copies for this long, the job goes on without them
RERUNS_MAX = 3  #: for results that a running executor cannot find
LACKS_COPIES = (
    "some results have no copy on another machine, because a quota or a disk was full or a machine was down, so they "
    "last only as long as their executor; `tiflow job results ID --output FILE` saves those that are left"
)

log = structlog.get_logger()


class _Backlog:
    """The rows of one map whose results are on one executor, and have no copy yet."""

    def __init__(self) -> None:
        self.rows: dict[int, tuple[int, int]] = {}  #: by row: the number and the size of these results
        self.since_s = monotonic()
        self.failing_since_s = 0.0

    def next_pack(self) -> tuple[list[int], bool]:
        """Return the rows of the next pack, and whether it is full."""
        rows, total_count, total_bytes = [], 0, 0
        for row, (count, size_bytes) in self.rows.items():
            rows.append(row)
            total_count += count
            total_bytes += size_bytes
            if total_bytes >= PACK_BYTES or total_count >= PACK_RESULTS or len(rows) == PACK_ROWS:
                return rows, True
        return rows, False


class _Job:
    def __init__(self) -> None:
        self.backlogs = defaultdict[str, _Backlog](_Backlog)  #: by the uid of the executor
        self.next_row = 0  #: the first row that was not read yet
        self.was_read = False
        self.size_bytes = 0  #: of its packs
        self.reruns = 0
        self.wakeup = Wakeup()


class ResultCopier:
    """Serves the maps with `Map.awaits_copies`. Each log entry must be passed to `follow`."""

    def __init__(self, term: Term, replicator: BlobReplicator, channels: Channels) -> None:
        self._term, self._replicator, self._channels = term, replicator, channels
        self._jobs: dict[int, _Job] = {}

    def begin_term(self) -> None:
        for uid, progress in self._term.state.maps.items():
            if progress.awaits_copies:
                self._serve(uid)

    def follow(self, applied: Applied) -> None:
        for uid, _, progress in applied.changes.get("maps", ()):
            if progress is not None and progress.awaits_copies:
                job = self._jobs.get(uid) or self._serve(uid)
                if not progress.unfinished:
                    job.wakeup.set()

    def awaited_rows(self, executor: str) -> int:
        """Return how many rows of results must be copied before an executor may leave."""
        if not self._jobs or self._is_alone():
            return 0
        count = 0
        for uid, job in self._jobs.items():
            if not job.was_read:
                return 1
            for _ in self._read_new_rows(uid, job):
                pass
            if executor in job.backlogs:
                count += len(job.backlogs[executor].rows)
        return count

    def lacks_copies(self, state: State, job: Call) -> bool:
        """Whether some results of a map have got no copy, or have lost it. `state` may hold an archived job."""
        progress, replicator = state.maps.get(job.uid), self._replicator
        if progress is None:
            return False
        if progress.lacks_copies:  # a retry may have replaced these results
            for row, result in results.results_from(state, job.uid, 0):
                if not results.copy_at(state, job.uid, row) and results.ranges_only_on_executor(
                    state, job, result, row
                ):
                    return True
        if not (progress.has_copies and replicator.knows_holders):
            return False
        pages = (state.pages[job.uid, number] for number in range(progress.pages))
        packs = {Key(job.request.project, copy.pack) for page in pages for copy in page.copies}
        places, entries = replicator.places(), replicator.catalog.entries
        return not all(key in entries and places.is_safe(entries[key].group) for key in packs)

    def _serve(self, uid: int) -> _Job:
        job = self._jobs[uid] = _Job()
        self._term.spawn(self._copy_until_done(uid, job))
        return job

    async def _copy_until_done(self, uid: int, job: _Job) -> None:
        while (progress := self._term.state.maps.get(uid)) is not None and progress.awaits_copies:
            try:
                await self._copy_what_is_due(uid, job)
            except TiflowError as error:
                log.info("results_not_copied", throttle="results_not_copied", reason=str(error))
            except Exception:  # scheduling must go on
                log.exception("results_not_copied", throttle="results_not_copied")
            await job.wakeup.wait(PAUSE_S)
        del self._jobs[uid]

    async def _copy_what_is_due(self, uid: int, job: _Job) -> None:
        async for _ in in_slices(self._read_new_rows(uid, job)):
            pass
        job.was_read = True
        state = self._term.state
        call = state.calls.get(uid)
        if call is None or self._replicator.awaits_executors:
            return
        is_over = call.outcome is not None or not state.maps[uid].unfinished
        copying = [self._copy_backlog(call, job, executor, is_over) for executor in job.backlogs]
        for error in filter(None, await asyncio.gather(*copying, return_exceptions=True)):
            raise error
        if is_over and not job.backlogs:
            await self._term.proposer.propose_internal(_finish, uid, job.next_row)

    def _read_new_rows(self, uid: int, job: _Job) -> Iterator[None]:
        for row, result in results.results_from(self._term.state, uid, job.next_row):
            if row >= job.next_row:  # `awaited_rows` may have read it in between
                job.next_row = row + 1
                sizes = [kept.size_bytes for kept in results.only_on_executor(result).values()]
                if results.copy_at(self._term.state, uid, row) is not None:
                    job.size_bytes += sum(sizes)
                elif sizes:
                    job.backlogs[result.attempts[-1].executor].rows[row] = len(sizes), sum(sizes)
            yield

    def _is_alone(self) -> bool:
        """Whether the cluster is a single machine with one executor, where a copy would protect nothing."""
        machines = {(place.machine, place.host) for place in self._replicator.places().all.values()}
        machines.update((session.machine, session.host) for session in self._term.sessions.values())
        return len(self._term.state.index.executors) <= 1 and len(machines) <= 1

    async def _copy_backlog(self, call: Call, job: _Job, executor: str, is_over: bool) -> None:
        backlog, term = job.backlogs[executor], self._term
        age_s = (term.proposer.wall_ms() - call.submitted_at_ms) / 1e3
        is_due = is_over or monotonic() > backlog.since_s + max(FILL_S, FILL_SHARE * age_s)
        is_due = is_due or executor not in self._replicator.places().all
        while backlog.rows:
            rows, is_full = backlog.next_pack()
            owner = term.state.executors.get(executor)
            if owner is None or not owner.is_alive:
                if not is_over:  # it may come back
                    return
                await self._repeat(call, rows)
            elif self._is_alone():
                if not is_over:  # another machine may join
                    return
                break
            elif is_full or is_due:
                await self._copy_or_give_up(call, job, executor, rows)
            else:
                return
            for row in rows:
                del backlog.rows[row]
            backlog.since_s, backlog.failing_since_s = monotonic(), 0.0
        del job.backlogs[executor]

    async def _copy_or_give_up(self, call: Call, job: _Job, executor: str, rows: list[int]) -> None:
        """Raises TiflowError if the rows must be tried again."""
        backlog, propose = job.backlogs[executor], self._term.proposer.propose_internal
        sizes = [backlog.rows[row][1] for row in rows]
        try:
            pack = await self._copy(call, executor, rows, job.size_bytes + sum(sizes))
        except TiflowError as error:
            if executor not in self._term.sessions or self._replicator.is_down(executor):
                backlog.failing_since_s = 0.0
                raise  # it comes back, or its lease ends and its tasks run again
            # A first failure is always tried again, because it can arrive just before the end of the session.
            may_retry = not backlog.failing_since_s or monotonic() < backlog.failing_since_s + FAILING_S_MAX
            backlog.failing_since_s = backlog.failing_since_s or monotonic()
            if isinstance(error, NotFound) and job.reruns < RERUNS_MAX:
                await self._repeat(call, rows)
                job.reruns += 1
            elif not isinstance(error, NoSpace | NotFound) and may_retry:
                raise
            else:
                log.warning("results_not_copied", throttle="no_copies", job=call.request.id, reason=str(error))
                await propose(_give_up, call.uid)
        else:
            await propose(_record, call.uid, pack, dict(zip(rows, accumulate(sizes, initial=0), strict=False)))
            job.size_bytes += pack.size_bytes

    async def _repeat(self, call: Call, rows: list[int]) -> None:
        if not await self._term.proposer.propose_internal(_run_again, call.uid, rows):
            raise Unavailable("the lost results are too scattered to be computed again at once")

    async def _copy(self, call: Call, executor: str, rows: list[int], job_bytes: int) -> Blob:
        """Return a pack that is on two machines. Raises NotFound if a result is lost, NoSpace or Unavailable."""
        state, replicator, project = self._term.state, self._replicator, call.request.project
        if job_bytes + replicator.catalog.needed_bytes[project] > data_quota(state, project):
            raise NoSpace(f"project {project} has no room for them in its quota of data")
        files = [
            (index, result.attempts[-1].number, kept.blob)
            for result in filter(None, (results.result_at(state, call.uid, row) for row in rows))
            for index, kept in results.only_on_executor(result).items()
        ]
        timeout_s = CALL_S + sum(blob.size_bytes for _, _, blob in files) / PART_BYTES
        request = PackResults(executor, project, call.uid, tuple(files))
        packing = self._channels.ask_holder(replicator.route(executor), request, timeout_s)
        pack: Blob = await first(packing, replicator.fail_when_down(executor))

        key, until_s = Key(project, pack), monotonic() + timeout_s
        while monotonic() < until_s and not replicator.is_down(executor):
            places, entry = replicator.places(), replicator.catalog.entry(key)
            replicator.catalog.keep(entry, Use.SPARE, monotonic())  # no row refers to it yet
            if places.is_safe(entry.group):
                return pack
            try:
                replicator.replicate(places, [key])
            except NotFound as error:
                raise Unavailable(str(error)) from None
            await replicator.transfers.wait([key], PAUSE_S)
            if not replicator.catalog.holders(project, pack):
                # An order to remove an equal pack of a deleted job may have been on its way.
                raise Unavailable("the pack is no longer on its executor, so it is made again")
        raise Unavailable("no second machine has received them in time")


# ---- actions. A full disk must not keep a job from ending


@ends_work
def _record(state: State, uid: int, pack: Blob, offsets: dict[int, int]) -> None:
    if uid not in state.maps:
        return
    state.maps.put(replace(state.maps[uid], has_copies=True))
    for row, offset in offsets.items():
        if results.copy_at(state, uid, row) is None:
            number, position = divmod(row, ROWS_PER_PAGE)
            page = state.pages[uid, number]
            state.pages.put(replace(page, copies=(*page.copies, ResultCopy(position, pack, offset))))


@ends_work
def _give_up(state: State, uid: int) -> None:
    if uid in state.maps:
        state.maps.put(replace(state.maps[uid], lacks_copies=True))


@ends_work
def _run_again(state: State, uid: int, rows: Sequence[int]) -> bool:
    """Repeat the tasks whose results were lost before they had a copy, unless they cannot run again. Return False if
    some are left for another call."""
    job, lost = state.calls.get(uid), []
    if job is None:
        return True
    for row in rows:
        if result := results.result_at(state, uid, row):
            lost += results.ranges_only_on_executor(state, job, result, row)
    options, ranges = options_of(state, job), bitsets.merged(lost)
    if ranges and (job.outcome is not None or job.stop is not None or options.at_most_once or options.gang):
        _give_up(state, uid)
        return True
    if ranges:
        manual_retries.recompute(state, uid, ranges[: manual_retries.RANGES_MAX])
    return len(ranges) <= manual_retries.RANGES_MAX


@ends_work
def _finish(state: State, uid: int, next_row: int) -> None:
    job = state.calls.get(uid)
    if job is None or results.next_row(state, job) > next_row:
        return
    if job.outcome is not None or not state.maps[uid].unfinished:
        state.maps.put(replace(state.maps[uid], awaits_copies=False))
        maps.end_if_done(state, job)
