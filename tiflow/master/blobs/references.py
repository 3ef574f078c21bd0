"""Collects the blobs that apps, schedules and jobs refer to, from the state and from the archive.

Most rows have no blobs, and there may be a million of them. So a new leader looks at every row once, in slices, and
then follows the log to keep a list of the rows that matter. Each search reads only the rows in that list.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable
from operator import itemgetter
from typing import Any, TypeAlias

import structlog
from msgspec import Struct
from msgspec.structs import replace

from tiflow.daemon.pacing import in_slices
from tiflow.errors import Unavailable
from tiflow.master.archive.archive import Archive
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.replica.replica import Replica
from tiflow.master.work import blobs
from tiflow.master.work.blobs import PART_TABLES
from tiflow.sched.actions.quotas import data_quota
from tiflow.sched.machine import Applied
from tiflow.sched.state.calls import ENDED, Call, CallRequest, Kind, Phase
from tiflow.sched.state.cluster import Release, Template
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.state import State
from tiflow.sched.state.table import Change
from tiflow.spec.data.blobs import Key, Use
from tiflow.spec.model import Blob, Millis

SCANNED_AT_ONCE = 500
_TABLES = ("calls", *PART_TABLES, "schedules", "releases", "templates")  #: in the order of a search
_UNFINISHED = tuple(phase for phase in Phase if phase not in ENDED)
#: a use, and the end of the last job that has this use; 0 if the job has not ended
_Need: TypeAlias = tuple[Use, Millis]
_UNUSED: _Need = Use.NONE, 0
_ACTIVE: _Need = Use.ACTIVE, 0

log = structlog.get_logger()


class References(Struct, eq=False):
    uses: dict[Key, _Need] = {}  #: the highest use of each blob
    active: set[Key] = set()  #: the blobs with `Use.ACTIVE`
    scheduled: set[Key] = set()  #: the blobs of schedules and apps
    #: The blobs of the rows that were written during the search. A blob may have moved to such a row from a row that
    #: was deleted before the search reached it, as when a call ends and its result becomes the value of a step.
    changed: set[Key] = set()
    jobs: dict[int, list[Key]] = {}  #: the blobs in the rows of unfinished jobs, by uid
    has_archive: bool = True  #: whether the archive could be read

    def add(self, key: Key, use: Use, ended_at_ms: Millis) -> None:
        self.uses[key] = max(self.uses.get(key, _UNUSED), (use, ended_at_ms))
        if use == Use.ACTIVE:
            self.active.add(key)


class BlobRows:
    """The rows that have blobs, or that keep a template in use although they are not its calls.

    `follow` must receive each log entry of the term.
    """

    def __init__(self, machine: ReplicaMachine) -> None:
        self._machine = machine
        self._keys: dict[str, dict[Any, None]] = {table: {} for table in _TABLES}
        self._searches: list[References] = []
        self._scanning = asyncio.Lock()
        self._is_complete = False
        self._last = -1, References()  #: the newest search, and the revision at which it began

    def follow(self, applied: Applied) -> None:
        """This runs for every entry, so it calls no function for a plain call."""
        for table, changes in applied.changes.items():
            if table != "calls" and table in self._keys:
                self._follow_others(table, changes)

        uids = self._keys["calls"]
        for uid, _, call in applied.changes.get("calls", ()):
            if call is None:
                uids.pop(uid, None)
                continue
            request, outcome = call.request, call.outcome or call.stop
            matters = request.blobs or request.client or call.gang_outcome or (outcome is not None and outcome.blobs)
            if request.overrides is not None and not matters:
                options = request.overrides.values
                matters = request.overrides.blobs or options.on_failure or options.on_success
            if not matters:
                continue
            uids[uid] = None
            for found in self._searches:
                found.changed.update(Key(request.project, blob) for blob, _ in blobs.uses_of_call(call, Use.ACTIVE))

    def _follow_others(self, table: str, changes: list[Change]) -> None:
        keys = self._keys[table]
        for key, _, row in changes:
            if row is None:
                keys.pop(key, None)
                continue
            if table == "steps" and not (row.outcome and row.outcome.blobs):
                continue
            own = _blobs_of(table, row)
            if own or table == "schedules" or (table == "templates" and _follow_ups(row.options)):
                keys[key] = None
            if table != "chores":
                for found in self._searches:
                    found.changed.update(Key(row.project, blob) for blob in own)

    async def find(self) -> References:
        """Return the blobs of the state."""
        await self._scan_once()
        revision, found = self._last
        if revision != self._machine.state.revision:  # an idle leader does not search again
            revision = self._machine.state.revision
            found = await self._search()
            self._last = revision, found
        return replace(found, uses=found.uses.copy())  # the caller adds the blobs of the archive

    async def _search(self) -> References:
        search = _ReferenceScan(self._machine.state)
        self._searches.append(search.found)
        try:
            for table, keys in self._keys.items():
                if keys:
                    await search.add_table(table, keys)
        finally:
            self._searches.remove(search.found)
        return search.found

    async def _scan_once(self) -> None:
        async with self._scanning:
            if self._is_complete:
                return
            async for table in in_slices(_TABLES):
                rows = self._machine.state.tables[table]
                keys = list(rows)
                async for start in in_slices(range(0, len(keys), SCANNED_AT_ONCE)):
                    changes: list[Change] = [
                        (key, None, rows.get(key)) for key in keys[start : start + SCANNED_AT_ONCE]
                    ]
                    self.follow(Applied({table: changes}, [], []))
            self._is_complete = True


def _blobs_of(table: str, row: Any) -> tuple[Blob, ...]:
    if table in PART_TABLES:
        return blobs.of_part(table, row)
    if table == "schedules":
        return blobs.of_request(row.request)
    return tuple(row.blobs)


def _follow_ups(options: CallOptions) -> list[str]:
    return [follow_up.function for follow_up in (options.on_failure, options.on_success) if follow_up is not None]


def _functions_of(request: CallRequest) -> list[str]:
    """Return the names of the templates that a request needs, apart from the follow-ups of these templates."""
    if request.overrides is None:
        return [request.function]
    return [request.function, *_follow_ups(request.overrides.values)]


class _ReferenceScan:
    """One pass over the listed rows. The state changes between two rows.

    The template of a script stays for a while after its last call, but its blobs must not: they count for the quota,
    and a deleted job leaves no data behind. So such a template has only the use of the rows that need it.
    """

    def __init__(self, state: State) -> None:
        self.found = References()
        self._state = state
        self._needs: dict[str, _Need] = {}  #: by the name of a template
        self._scheduled: set[str] = set()  #: the names of the templates that schedules and apps need
        self._is_used: dict[tuple[str, str], bool] = {}  #: by the key of a release

    async def add_table(self, table: str, keys: Iterable[Any]) -> None:
        state = self._state
        if table == "templates" and not all(version for _, version in keys):  # only scripts depend on ended jobs
            await self._add_ended_jobs()
        async for row in in_slices(filter(None, map(state.tables[table].get, list(keys)))):
            if table == "calls":
                self._add_call(row)
            elif table in PART_TABLES:
                self._add_part(table, row)
            elif table == "schedules":
                self._add(row.project, blobs.of_request(row.request), _ACTIVE, is_scheduled=True)
                self._scheduled.update(_functions_of(row.request))
            elif table == "releases":
                self._add_release(row, row.blobs)
            else:
                self._add_template(row)

    async def _add_ended_jobs(self) -> None:
        """There are thousands of ended jobs, but only the last one with each function and outcome counts."""
        ended, calls = list(self._state.index.ended), self._state.calls
        last: dict[tuple[str, Phase, Kind], Call] = {}
        async for start in in_slices(range(0, len(ended), SCANNED_AT_ONCE)):
            jobs = [calls[uid] for _, uid in ended[start : start + SCANNED_AT_ONCE] if uid in calls]
            last |= {(job.request.function, job.phase, job.kind): job for job in jobs}
        async for job in in_slices(last.values()):
            self._add_functions(job, job)

    def _add_call(self, call: Call) -> None:
        job = blobs.job_of(self._state, call)
        if job is not None:
            self._add_to_job(job, blobs.uses_of_call(call, blobs.use_of(job)))
            self._add_functions(job, call)

    def _add_part(self, table: str, row: Any) -> None:
        job = blobs.job_of(self._state, self._state.calls.get(row.uid))
        if table == "chores":  # it is copying an outcome to the inputs that wait, and its call may be gone
            for _, _, key in self._state.index.dependents.with_prefix((row.uid, row.position), 1):
                self._add(self._state.inputs[key].project, blobs.of_part(table, row), _ACTIVE)
        elif job is not None:  # otherwise the job is in the archive, or was deleted
            self._add_to_job(job, blobs.uses_of_part(table, row, blobs.use_of(job)))

    def _add_to_job(self, job: Call, uses: Iterable[tuple[Blob, Use]]) -> None:
        for blob, use in uses:
            key = Key(job.request.project, blob)
            self.found.add(key, use, job.ended_at_ms)
            if use is Use.ACTIVE:
                self.found.jobs.setdefault(job.uid, []).append(key)

    def _add_functions(self, job: Call, call: Call) -> None:
        for name in _functions_of(call.request):
            self._needs[name] = max(self._needs.get(name, _UNUSED), (blobs.use_of(job), job.ended_at_ms))

    def _add_release(self, release: Release, some_blobs: Iterable[Blob]) -> bool:
        """Add blobs of a version of an app. Return False if neither its app nor a call needs the version."""
        key = release.app, release.version
        if key not in self._is_used:
            uses = self._state.index.template_uses
            has_calls = any((function, release.version) in uses for function in release.functions)
            self._is_used[key] = not release.check_at_ms or has_calls
        if self._is_used[key]:
            self._add(release.project, some_blobs, _ACTIVE, is_scheduled=True)
        return self._is_used[key]

    def _add_template(self, template: Template) -> None:
        index, name = self._state.index, template.name
        if template.version:
            release = self._state.releases.get((name.partition("/")[0], template.version))
            if release is not None and self._add_release(release, template.blobs):
                self._add_follow_ups(template, _ACTIVE, is_scheduled=True)
            return
        need, is_scheduled = self._needs.get(name, _UNUSED), name in self._scheduled
        if is_scheduled or any((name, phase) in index.counts for phase in _UNFINISHED):
            need = _ACTIVE
        elif any(
            (name, phase) in index.counts for phase in ENDED
        ):  # a submitted call whose result is lost runs again
            need = max(need, (Use.SPARE, 0))
        if need != _UNUSED:
            self._add(template.project, template.blobs, need, is_scheduled=is_scheduled)
            self._add_follow_ups(template, need, is_scheduled=is_scheduled)

    def _add_follow_ups(self, template: Template, need: _Need, *, is_scheduled: bool) -> None:
        """This ends, because the name of a template that belongs to no app is a digest of its follow-ups too."""
        for name in _follow_ups(template.options):
            follow_up = self._state.templates.get((name, ""))
            if follow_up is not None:
                self._add(follow_up.project, follow_up.blobs, need, is_scheduled=is_scheduled)
                self._add_follow_ups(follow_up, need, is_scheduled=is_scheduled)

    def _add(self, project: str, some_blobs: Iterable[Blob], need: _Need, *, is_scheduled: bool = False) -> None:
        for blob in some_blobs:
            self.found.add(Key(project, blob), *need)
            if is_scheduled:
                self.found.scheduled.add(Key(project, blob))


async def add_archived(replica: Replica, found: References, archive: Archive) -> None:
    """Add the blobs of the archive to the result of `BlobRows.find`.

    The archive is read last, so it has every job that has left the state in the meantime. It also still has a job
    that has returned to the state."""
    now_ms, ended_after_ms = replica.proposer.wall_ms(), 0
    if found.changed:
        async for key in in_slices(found.changed):
            found.add(key, Use.RETRY, now_ms)

    if replica.clocks.is_trusted():  # no data expires while the other masters disagree with this master's clock
        ended_after_ms = now_ms - replica.config.data.keep.ms
    try:
        archived = await archive.blobs(ended_after_ms)
    except Unavailable as error:
        log.warning("blobs_not_removed", throttle="blobs_not_removed", reason=str(error))
        archived, found.has_archive = [], False
    result_bytes = Counter[str]()  # by project
    async for key, use, ended_at_ms in in_slices(sorted(archived, key=itemgetter(2), reverse=True)):
        if use == Use.RESULT:
            # Older results are kept like the data of failed jobs. Otherwise a busy project's history would fill its
            # quota.
            is_recent = result_bytes[key.project] < data_quota(replica.state, key.project) // 2
            result_bytes[key.project] += key.blob.size_bytes
            found.add(key, Use.RESULT if is_recent else Use.RETRY, ended_at_ms)
        elif ended_at_ms > ended_after_ms:
            found.add(key, use, ended_at_ms)
        elif use == Use.RETRY:
            # The job can still be retried, but its old data must not fill a disk that new work needs, so the data is
            # spare. The later time makes the quota evict the data of all succeeded jobs first.
            found.add(key, Use.SPARE, now_ms + ended_at_ms)
