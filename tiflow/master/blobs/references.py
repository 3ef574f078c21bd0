"""Follows which blobs the apps, the schedules and the jobs in the state refer to.

Most rows have no blobs, and there may be a million of them. So a new leader looks at every row once, in slices, and
then follows the log. The rows of jobs are counted when they change. Whether code is in use depends on many rows, so
the few rows with code are searched again after each change of the state.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple, TypeAlias, TypeVar

from msgspec import Struct

from tiflow.base.parts import in_lists
from tiflow.daemon.pacing import in_slices, next_slice
from tiflow.master.blobs.catalog import BlobId
from tiflow.master.blobs.uses import UNUSED, Need, UseCounts, counted, highest
from tiflow.master.replica.machine import ReplicaMachine
from tiflow.master.translation import blobs
from tiflow.master.translation.blobs import PART_TABLES
from tiflow.sched.machine import Applied
from tiflow.sched.state.calls import ENDED, Call, CallRequest, Kind, Phase
from tiflow.sched.state.cluster import Release, Template
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.parts import Chore
from tiflow.sched.state.state import State
from tiflow.sched.state.table import Change
from tiflow.spec.data.blobs import Key, Use
from tiflow.spec.model import Blob

SCANNED_AT_ONCE, COUNTED_AT_ONCE = 500, 200
_SEARCHED_TABLES = ("schedules", "releases", "templates")  #: in the order of a search
_UNFINISHED = tuple(phase for phase in Phase if phase not in ENDED)
_ACTIVE: Need = Use.ACTIVE, 0
_JUST_WRITTEN: Need = Use.RETRY, 1 << 50

T = TypeVar("T")
_RowId: TypeAlias = tuple[str, Any]  #: a table and a key


class _Counted(NamedTuple):
    """The references to blobs and templates that were counted for one row of a job."""

    owners: tuple[int, ...]  #: the uids of the other calls on the way to its job, even if the last one is missing
    job_uid: int = 0
    need: Need = UNUSED  #: of the job
    uses: tuple[tuple[Key, Use], ...] = ()
    functions: tuple[str, ...] = ()


class _Found(Struct, eq=False):
    """The blobs that the code of apps, scripts and schedules needs, as one `_Search` has found them."""

    uses: dict[BlobId, Need] = {}  #: the highest use of each blob
    scheduled: set[Key] = set()  #: the blobs of schedules and apps


class BlobRows:
    """Tracks which rows of the state refer to blobs, directly or through the templates that they keep in use.

    `follow` must receive each log entry of the term. The answers describe the state at the end of the last `refresh`.
    """

    def __init__(self, machine: ReplicaMachine) -> None:
        #: for each active blob of jobs, how often each of these jobs refers to it, by uid
        self.jobs: dict[Key, dict[int, int]] = {}
        self._machine = machine
        self._is_complete = False
        self._changed: set[BlobId] = set()

        self._dirty: set[_RowId] = set()  #: the rows of jobs that must be counted again
        self._counted: dict[_RowId, _Counted] = {}
        self._dependents: dict[int, set[_RowId]] = {}  #: by each uid in `_Counted.owners`
        self._uses: dict[BlobId, UseCounts] = {}
        self._functions: dict[str, UseCounts] = {}  #: by the name of a template

        self._searched: dict[str, dict[Any, None]] = {table: {} for table in _SEARCHED_TABLES}
        self._found = _Found()
        self._found_revision = -1  #: the revision at which the last search began
        #: The blobs of the searched rows that were written since the last search began. A blob may have moved to such
        #: a row from a row that was deleted before the search reached it.
        self._written: set[Key] = set()

    def need(self, key: BlobId) -> Need:
        need = self._found.uses.get(key, UNUSED)
        if key in self._uses:
            need = max(need, highest(self._uses[key]))
        if key in self._written:
            need = max(need, _JUST_WRITTEN)
        return need

    def is_active(self, key: Key) -> bool:
        return self.need(key)[0] is Use.ACTIVE

    def is_scheduled(self, key: BlobId) -> bool:
        return key in self._found.scheduled

    @property
    def has_blobs(self) -> bool:
        return bool(self._uses or self._found.uses)

    def blobs(self) -> list[BlobId]:
        """Return the blobs that the state refers to. A blob may appear more than once."""
        return [*self._uses, *self._found.uses, *self._written]

    def take_changed(self) -> set[BlobId]:
        """Return the blobs whose references may have changed since this method was last called."""
        changed, self._changed = self._changed, set()
        return changed

    # ---- following the log

    def follow(self, applied: Applied) -> None:
        """Note the changed rows that may refer to blobs. For speed, this calls no function for a plain call."""
        for table, changes in applied.changes.items():
            if table in PART_TABLES:
                self._follow_parts(table, changes)
            elif table in self._searched:
                self._follow_searched(table, changes)

        for uid, old, call in applied.changes.get("calls", ()):
            if uid in self._dependents and not _is_same_owner(old, call):
                self._dirty |= self._dependents[uid]
            matters = ("calls", uid) in self._counted
            if call is not None and not matters:
                request, outcome = call.request, call.outcome or call.stop
                matters = request.blobs or request.client or call.gang_outcome or (outcome and outcome.blobs)
                if request.overrides is not None and not matters:
                    options = request.overrides.values
                    matters = request.overrides.blobs or options.on_failure or options.on_success
            if matters:
                self._dirty.add(("calls", uid))
            elif call is None:
                self._dirty.discard(("calls", uid))

    def _follow_parts(self, table: str, changes: list[Change]) -> None:
        for key, _, row in changes:
            if (table, key) in self._counted:
                self._dirty.add((table, key))
            elif row is None or (table == "steps" and not (row.outcome and row.outcome.blobs)):
                continue
            elif blobs.of_part(table, row):
                self._dirty.add((table, key))

    def _follow_searched(self, table: str, changes: list[Change]) -> None:
        keys = self._searched[table]
        for key, _, row in changes:
            if row is None:
                keys.pop(key, None)
                continue
            own = _blobs_of(table, row)
            if own or table == "schedules" or (table == "templates" and _follow_ups(row.options)):
                keys[key] = None
            if own:
                written = {Key(row.project, blob) for blob in own}
                self._written |= written
                self._changed |= written

    # ---- catching up

    async def refresh(self) -> None:
        """Catch up with the state. Only one call may run at a time. A canceled call loses nothing."""
        await self._scan_once()
        await self._count_dirty()
        if self._found_revision != self._machine.state.revision:  # an idle leader does not search again
            await self._search()
        await self._count_dirty()

    async def _scan_once(self) -> None:
        if self._is_complete:
            return
        async for table in in_slices(("calls", *PART_TABLES, *_SEARCHED_TABLES)):
            rows = self._machine.state.tables[table]
            async for keys in in_slices(in_lists(list(rows), SCANNED_AT_ONCE)):
                changes: list[Change] = [(key, None, rows.get(key)) for key in keys]
                self.follow(Applied({table: changes}, [], []))
        self._is_complete = True

    async def _search(self) -> None:
        revision, search = self._machine.state.revision, _Search(self._machine.state, self._functions)
        self._changed |= self._written
        self._written = set()
        for table, keys in self._searched.items():
            if keys:
                await search.add_table(table, keys)
        old, new = self._found, search.found
        self._changed.update(key for key, _ in old.uses.items() ^ new.uses.items())
        self._changed |= old.scheduled ^ new.scheduled
        self._found, self._found_revision = new, revision

    async def _count_dirty(self) -> None:
        """Recount the blobs of changed rows until none is left, so that no blob is missed between two rows.

        Each slice also counts as many rows as have changed since the previous slice, so a busy state cannot keep this
        method from ending.
        """
        while self._dirty:
            left = max(0, len(self._dirty) - COUNTED_AT_ONCE)
            await next_slice()
            while len(self._dirty) > left:
                self._count_row(self._dirty.pop())

    def _count_row(self, row_id: _RowId) -> None:
        old, new = self._counted.get(row_id), _read_row(self._machine.state, *row_id)
        if new == old:
            return
        if old is not None:
            del self._counted[row_id]
            self._count(row_id, old, -1)
        if new is not None:
            self._counted[row_id] = new
            self._count(row_id, new, 1)

    def _count(self, row_id: _RowId, row: _Counted, sign: int) -> None:
        job_use, ended_at_ms = row.need
        for name in row.functions:
            _count_use(self._functions, name, job_use, ended_at_ms, sign)
        for key, use in row.uses:
            self._changed.add(key)
            _count_use(self._uses, key, use, ended_at_ms, sign)
            if use is Use.ACTIVE:
                self._count_job(key, row.job_uid, sign)
        for uid in row.owners:
            dependents = self._dependents.setdefault(uid, set())
            dependents ^= {row_id}
            if not dependents:
                del self._dependents[uid]

    def _count_job(self, key: Key, uid: int, sign: int) -> None:
        jobs = self.jobs.setdefault(key, {})
        jobs[uid] = jobs.get(uid, 0) + sign
        if not jobs[uid]:
            del jobs[uid]
        if not jobs:
            del self.jobs[key]


def _is_same_owner(old: Call | None, new: Call | None) -> bool:
    """Whether a changed call is still unfinished and has the same owner, so its rows' blobs need no recount."""
    if old is None or new is None:
        return False
    return old.outcome is None and new.outcome is None and old.owner == new.owner


def _count_use(counts: dict[T, UseCounts], key: T, use: Use, ended_at_ms: int, sign: int) -> None:
    counts[key] = counted(counts.get(key, ()), use, ended_at_ms, sign)
    if not counts[key]:
        del counts[key]


def _read_row(state: State, table: str, key: Any) -> _Counted | None:
    row = state.tables[table].get(key)
    if row is None:
        return None
    if table == "chores":
        return _read_chore(state, row)
    job, owners = state.calls.get(row.uid), []
    if table != "calls":
        owners.append(row.uid)
    while job is not None and not job.request.id:
        owners.append(job.owner)
        job = state.calls.get(job.owner)
    if job is None:  # it is in the archive, is returning from there, or was deleted
        return _Counted(tuple(owners))

    job_use, functions = blobs.use_of(job), []
    if table == "calls":
        uses, functions = blobs.uses_of_call(row, job_use), _functions_of(row.request)
    else:
        uses = blobs.uses_of_part(table, row, job_use)
    keys = tuple([(Key(job.request.project, blob), use) for blob, use in uses])
    return _Counted(tuple(owners), job.uid, (job_use, job.ended_at_ms), keys, tuple(functions))


def _read_chore(state: State, chore: Chore) -> _Counted | None:
    """Return the blobs of an outcome that a chore is copying to waiting inputs. The chore's call may be gone."""
    for _, _, key in state.index.dependents.with_prefix((chore.uid, chore.position), 1):
        project = state.inputs[key].project
        return _Counted((), uses=tuple((Key(project, blob), Use.ACTIVE) for blob in blobs.of_part("chores", chore)))
    return None


def _blobs_of(table: str, row: Any) -> tuple[Blob, ...]:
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


class _Search:
    """One search for the blobs of apps, templates and schedules. The state may change between two rows.

    The template of a script stays for a while after its last call, but its blobs must not: they count for the quota,
    and a deleted job leaves no data behind. So such a template has only the use of the rows that need it.
    """

    def __init__(self, state: State, functions: dict[str, UseCounts]) -> None:
        self.found = _Found()
        self._state = state
        self._functions = functions  #: the needs of the counted rows, by the name of a template
        self._needs: dict[str, Need] = {}  #: the needs of ended jobs, by the name of a template
        self._scheduled: set[str] = set()  #: the names of the templates that schedules and apps need
        self._is_used: dict[tuple[str, str], bool] = {}  #: by the key of a release

    async def add_table(self, table: str, keys: Iterable[Any]) -> None:
        state = self._state
        if table == "templates" and not all(version for _, version in keys):  # only scripts depend on ended jobs
            await self._add_ended_jobs()
        async for row in in_slices(filter(None, map(state.tables[table].get, list(keys)))):
            if table == "schedules":
                self._add(row.project, blobs.of_request(row.request), _ACTIVE, is_scheduled=True)
                self._scheduled.update(_functions_of(row.request))
            elif table == "releases":
                self._add_release(row, row.blobs)
            else:
                self._add_template(row)

    async def _add_ended_jobs(self) -> None:
        """Note which templates the ended jobs need. Only the last job with each function and outcome counts."""
        ended, calls = list(self._state.index.ended), self._state.calls
        last: dict[tuple[str, Phase, Kind], Call] = {}
        async for part in in_slices(in_lists(ended, SCANNED_AT_ONCE)):
            jobs = [calls[uid] for _, uid in part if uid in calls]
            last |= {(job.request.function, job.phase, job.kind): job for job in jobs}
        async for job in in_slices(last.values()):
            for name in _functions_of(job.request):
                self._needs[name] = max(self._needs.get(name, UNUSED), (blobs.use_of(job), job.ended_at_ms))

    def _add_release(self, release: Release, some_blobs: Iterable[Blob]) -> bool:
        """Record some blobs of an app version as needed. If the version is no longer in use, only return False."""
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
        need = max(self._needs.get(name, UNUSED), highest(self._functions.get(name, ())))
        is_scheduled = name in self._scheduled
        if is_scheduled or any((name, phase) in index.counts for phase in _UNFINISHED):
            need = _ACTIVE
        elif any(
            (name, phase) in index.counts for phase in ENDED
        ):  # a submitted call whose result is lost runs again
            need = max(need, (Use.SPARE, 0))
        if need != UNUSED:
            self._add(template.project, template.blobs, need, is_scheduled=is_scheduled)
            self._add_follow_ups(template, need, is_scheduled=is_scheduled)

    def _add_follow_ups(self, template: Template, need: Need, *, is_scheduled: bool) -> None:
        """Add the blobs of a template's follow-ups, recursively. Their names are digests, so there is no cycle."""
        for name in _follow_ups(template.options):
            follow_up = self._state.templates.get((name, ""))
            if follow_up is not None:
                self._add(follow_up.project, follow_up.blobs, need, is_scheduled=is_scheduled)
                self._add_follow_ups(follow_up, need, is_scheduled=is_scheduled)

    def _add(self, project: str, some_blobs: Iterable[Blob], need: Need, *, is_scheduled: bool = False) -> None:
        for blob in some_blobs:
            key = Key(project, blob)
            self.found.uses[key] = max(self.found.uses.get(key, UNUSED), need)
            if is_scheduled:
                self.found.scheduled.add(key)
