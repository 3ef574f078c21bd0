"""Jobs that are far from running, in a compact form. Decision 72 has the reasons.

A job is *deferred* while it waits for its `delay`, or if it is a single call and many similar calls are ahead of it.
The planner does not see it. It waits in a *lane* with the jobs that need the same executors and limits, until the
leader releases it (`plan.release`). The released calls of a lane that have not started are the *front* of that lane.
Calls with different keys of limits share a lane, but a call whose key has no room is passed over.

A deferred job takes one encoded row instead of a dozen objects. What it has in common with other calls of its
function is stored once, as a *template*. Readers need not know any of this, because the tables of the state decode a
deferred job when it is looked up (`WithDeferred`). Only iteration over these tables leaves it out.
"""

from collections.abc import Callable, Iterator
from hashlib import blake2b
from itertools import islice
from typing import Any, TypeAlias, TypeVar

from msgspec import Struct, msgpack
from msgspec.structs import replace

from tiflow.sched.state.model import Bucket, Group, Job, JobEvents, new_groups
from tiflow.sched.state.sorted_rows import SortedRows
from tiflow.spec.deployed.apps import deployed_work
from tiflow.spec.limits import limit_id
from tiflow.spec.model import Command, JobSpec, Millis, Python
from tiflow.spec.names import key_of

#: The memory of a row or a template with its indexes, apart from its encoding. Both are a part of the format.
DEFERRED_BYTES, TEMPLATE_BYTES = 500, 400
_END = 1 << 63  #: greater than any time or revision

_Key = TypeVar("_Key")
_Value = TypeVar("_Value")
_Change: TypeAlias = Callable[..., None]  #: `SortedRows.add` or `SortedRows.remove`


class Row(Struct, frozen=True, gc=False, array_like=True):
    """The fields in which a deferred job differs from its template, and its other records."""

    template: bytes  #: digest of the template
    id: str
    uid: int
    mod_revision: int
    token: str
    key: str
    submitted_at_ms: Millis
    start_at_ms: Millis
    deadline_at_ms: Millis
    queue_deadline_at_ms: Millis
    spec_bytes: int
    spec_delay_ms: Millis
    spec_start_at_ms: Millis
    unique: str
    labels: dict[str, str]
    items: tuple[bytes, ...]  #: the items of the first group
    limit_keys: tuple[tuple[str, ...], ...]  #: the limit keys of the first group
    argument_keys: tuple[tuple[str, ...], ...]  #: `Call.keys`
    argument_digest: int  #: `Call.digest`
    lane: int
    tasks: int  #: number of waiting tasks
    events: JobEvents
    groups: tuple[Group, ...]  #: (): as in a new job


class Template(Struct, gc=False):
    """What similar deferred jobs have in common."""

    data: bytes  #: the encoded job, without the fields of `Row`
    project: str
    limits: tuple[str, ...]  #: ids of the named limits that the jobs use
    is_paused: bool
    is_follow_up: bool
    is_notification: bool
    app_version: tuple[str, str] | None  #: see `app_version_of`
    jobs: int = 0  #: number of rows that use it
    #: uid of the newest of these rows, for messages only. That job may be gone, so the value can differ between
    #: masters
    newest_uid: int = 0


class Deferred(Struct, frozen=True, gc=False):
    """The records of a deferred job."""

    job: Job
    groups: dict[str, Group]
    events: JobEvents


_encode = msgpack.Encoder().encode
_decode_row = msgpack.Decoder(Row).decode
_decode_job = msgpack.Decoder(Job).decode


def is_single_call(job: Job) -> bool:
    """Whether the job is one task or one workflow that no client and no other job drives."""
    spec = job.spec
    if len(spec.groups) != 1 or spec.groups[0].count != 1:
        return False
    return not (job.parent or spec.client_ttl_ms or spec.is_pool)


def app_version_of(job: Job) -> tuple[str, str] | None:
    """Return the key of the app whose function the job calls, and the id of its version; None: there is no app."""
    work = deployed_work(job.spec)
    if work is None:
        return None
    return key_of(job.spec.project, work.deployed.partition("/")[0]), work.program.id


def lane_of(job: Job) -> int:
    """Return the lane of a job. If one call in a lane cannot be placed even though its `keyed_buckets` have room, no
    other call in that lane can be placed either.

    Each function has separate lanes, so that a million calls of one function do not delay other functions. Delayed
    jobs also have separate lanes, because they are ordered by the wall clock, and other jobs must not depend on that
    clock.
    """
    spec, group = job.spec, job.spec.groups[0]
    name = ""
    if type(group.work) is Python:
        name = group.work.deployed or group.work.function
    elif type(group.work) is Command:
        name = group.work.argv[0]
    limits = [(use.limit.name, use.limit.key) for use in group.limits]
    needs = group.selectors, group.resources, group.secrets, limits, group.calls_per_worker
    return _hash((spec.project, spec.priority, name, needs, is_single_call(job), job.start_at_ms > 0))


def keyed_buckets(job: Job) -> tuple[Bucket, ...]:
    """Return the buckets in which a single call can differ from the other calls of its lane."""
    uses = job.spec.groups[0].limits
    if not uses or not is_single_call(job):
        return ()
    return tuple([(limit_id(job.spec.project, use.limit.name), use.keys[0]) for use in uses if use.keys])


class DeferredJobs:
    """The table of the deferred jobs. Only `State.commit` writes to it."""

    def __init__(self) -> None:
        self.rows: dict[int, bytes] = {}  #: encoded `Row` by job uid, in order of last write
        self.templates: dict[bytes, Template] = {}  #: by digest
        self.uids: dict[str, int] = {}  #: by job id
        self.written = SortedRows(2)  #: (mod_revision, uid)
        self.order = SortedRows(3)  #: (lane, start_at_ms, uid) of the jobs that are not paused
        self.lanes = SortedRows(2)  #: (start_at_ms of its first job, lane)
        # Only the jobs of `order` that have keys are in the next two indexes.
        self.by_keys = SortedRows(3)  #: (hash of the lane and the keys, start_at_ms, uid)
        self.firsts = SortedRows(3)  #: (lane, start_at_ms, uid) of the first job with each combination of keys
        #: cache of the last decoded job, because readers usually ask for several records of one job
        self._decoded: tuple[bytes, Deferred] | None = None

    def __len__(self) -> int:
        return len(self.rows)

    def __contains__(self, uid: object) -> bool:
        return uid in self.rows

    # ---- records

    def get(self, uid: int) -> Deferred | None:
        """Return the records of a deferred job, which takes about 20 us."""
        data = self.rows.get(uid)
        if data is None:
            return None
        decoded = self._decoded
        if decoded is None or decoded[0] is not data:
            row = _decode_row(data)
            decoded = self._decoded = data, _joined(_decode_job(self.templates[row.template].data), row)
        return decoded[1]

    def job(self, uid: int) -> Job | None:
        found = self.get(uid)
        return None if found is None else found.job

    def job_named(self, job_id: str) -> Job | None:
        return self.job(self.uids.get(job_id, 0))

    def job_id(self, uid: int) -> str | None:
        found = self.get(uid)
        return None if found is None else found.job.id

    def group(self, key: tuple[int, str]) -> Group | None:
        found = self.get(key[0])
        return None if found is None else found.groups.get(key[1])

    def group_names(self, uid: int) -> dict[str, None] | None:
        found = self.get(uid)
        return None if found is None else dict.fromkeys(found.groups)

    def events(self, uid: int) -> JobEvents | None:
        found = self.get(uid)
        return None if found is None else found.events

    def examples(self) -> Iterator[tuple[Job, int]]:
        """Return a job for each template, with the number of jobs that use it now. The job lacks its items and its
        labels, and its id only serves for messages. The table may change while the result is iterated."""
        return map(self._example, list(self.templates.values()))

    def _example(self, template: Template) -> tuple[Job, int]:
        job_id = self.job_id(template.newest_uid) or "(waiting)"
        return replace(_decode_job(template.data), id=job_id, uid=template.newest_uid), template.jobs

    def written_after(self, revision: int) -> Iterator[Job]:
        """Yield the jobs that were written after a revision, in that order."""
        for _, uid in self.written.between((revision + 1,), (_END,)):
            job = self.job(uid)
            assert job is not None
            yield job

    # ---- lanes. A job without a delay has the time 0, so it is always due

    def due_lanes(self, wall_ms: Millis) -> Iterator[int]:
        """Yield the lanes that have a job that is due."""
        return (lane for _, lane in self.lanes.between((), (wall_ms + 1,)))

    def due_in(self, lane: int, wall_ms: Millis) -> Iterator[int]:
        """Yield the uids of the jobs of a lane that are due, the longest waiting first."""
        return (uid for _, _, uid in self.order.between((lane,), (lane, wall_ms + 1)))

    def due_like(self, job: Job, lane: int, wall_ms: Millis) -> Iterator[int]:
        """Like `due_in`, but only for the jobs that have the same keys as this job."""
        limit_keys = _limit_keys(job)
        if not any(limit_keys):
            return self.due_in(lane, wall_ms)
        keys = _hash((lane, limit_keys))
        return (uid for _, _, uid in self.by_keys.between((keys,), (keys, wall_ms + 1)))

    def due_firsts(self, lane: int, wall_ms: Millis, start: tuple[Millis, int]) -> Iterator[Job]:
        """Yield the first due job of a lane for each combination of keys, from (start_at_ms, uid) on."""
        rows = self.firsts.between((lane, *start), (lane, wall_ms + 1))
        if self.firsts.first_of(lane) is None:  # the lane has no keys
            rows = islice(self.order.between((lane, *start), (lane, wall_ms + 1)), 1)
        return filter(None, (self.job(uid) for _, _, uid in rows))

    def due_counts(self, wall_ms: Millis) -> Iterator[tuple[Job, int]]:
        """Yield the first job of each lane that is due, and how many jobs of that lane are due."""
        for lane in self.due_lanes(wall_ms):
            if job := self.job(next(self.due_in(lane, wall_ms), 0)):
                yield job, self.count_due(lane, wall_ms)

    def count_due(self, lane: int, wall_ms: Millis) -> int:
        return self.order.count((lane,), (lane, wall_ms + 1))

    def next_due_ms(self, wall_ms: Millis) -> Millis | None:
        """Return when the next lane becomes due; None: no lane waits for a time."""
        row = self.lanes.first(wall_ms + 1)
        return None if row is None else row[0]

    # ---- changes. They return the row, its template, and the bytes of memory that the table has gained or freed

    def add(self, records: Deferred) -> tuple[Row, Template, int]:
        data = _encode(_without_row(records.job))
        digest = _digest(data)
        size_bytes = 0
        if digest not in self.templates:
            self.templates[digest] = _template(data, records.job)
            size_bytes = TEMPLATE_BYTES + len(data)
        row = _row_of(records, digest)
        encoded = _encode(row)
        return row, self._insert(row, encoded), size_bytes + DEFERRED_BYTES + len(encoded)

    def remove(self, uid: int) -> tuple[Row, Template, int]:
        encoded = self.rows.pop(uid)
        row = _decode_row(encoded)
        template = self.templates[row.template]
        size_bytes = DEFERRED_BYTES + len(encoded)
        template.jobs -= 1
        if not template.jobs:
            del self.templates[row.template]
            size_bytes += TEMPLATE_BYTES + len(template.data)
        del self.uids[row.id]
        self.written.remove(row.mod_revision, uid)
        if not template.is_paused:
            self._change_order(SortedRows.remove, row)
        return row, template, size_bytes

    def load_template(self, data: bytes) -> None:
        """Add a template of a snapshot."""
        self.templates[_digest(data)] = _template(data, _decode_job(data))

    def load_row(self, encoded: bytes) -> None:
        """Add a row of a snapshot, after its template."""
        self._insert(_decode_row(encoded), encoded)

    def all_rows(self) -> Iterator[tuple[int, Row, Template, int]]:
        """Yield the uid, the row, the template and the size of each job, without the size of its template."""
        for uid, encoded in self.rows.items():
            row = _decode_row(encoded)
            yield uid, row, self.templates[row.template], DEFERRED_BYTES + len(encoded)

    def _insert(self, row: Row, encoded: bytes) -> Template:
        template = self.templates[row.template]
        template.jobs += 1
        template.newest_uid = row.uid
        self.rows[row.uid] = encoded
        self.uids[row.id] = row.uid
        self.written.add(row.mod_revision, row.uid)
        if not template.is_paused:
            self._change_order(SortedRows.add, row)
        return template

    def _change_order(self, change: _Change, row: Row) -> None:
        """Add a job to its lane or remove it, and update the indexes of the first jobs."""
        for update, (_, start_at_ms, _) in _change_queue(self.order, change, row.lane, row):
            update(self.lanes, start_at_ms, row.lane)
        if any(row.limit_keys):
            keys = _hash((row.lane, row.limit_keys))
            for update, (_, start_at_ms, uid) in _change_queue(self.by_keys, change, keys, row):
                update(self.firsts, row.lane, start_at_ms, uid)


class WithDeferred(dict[_Key, _Value]):
    """A table or an index of jobs whose lookups also find deferred jobs. Iteration and `len` leave them out."""

    __slots__ = ("_find",)

    def __init__(self, find: Callable[[_Key], _Value | None]) -> None:
        self._find = find

    def __missing__(self, key: _Key) -> _Value:
        found = self._find(key)
        if found is None:
            raise KeyError(key)
        return found

    def __contains__(self, key: Any) -> bool:
        return self.get(key) is not None

    def get(self, key: _Key, default: Any = None) -> Any:
        found = dict.get(self, key)
        if found is None:
            found = self._find(key)
        return default if found is None else found


def _change_queue(queues: SortedRows, change: _Change, queue: int, row: Row) -> list[tuple[_Change, tuple[int, ...]]]:
    """Add a job to a queue or remove it. Return the changes that an index of the first jobs of the queues needs."""
    entry = queue, row.start_at_ms, row.uid
    before = queues.first_of(queue)
    change(queues, *entry)
    if before is None:
        return [(SortedRows.add, entry)]
    if before < entry:
        return []
    after = queues.first_of(queue)
    if after is None:
        return [(SortedRows.remove, before)]
    return [(SortedRows.remove, before), (SortedRows.add, after)]


def _limit_keys(job: Job) -> tuple[tuple[str, ...], ...]:
    return tuple([use.keys for use in job.spec.groups[0].limits])


def _hash(value: object) -> int:
    return int.from_bytes(blake2b(_encode(value), digest_size=8).digest()) >> 1


def _digest(template: bytes) -> bytes:
    return blake2b(template, digest_size=16).digest()


def _template(data: bytes, job: Job) -> Template:
    project = job.spec.project
    names = {use.limit.name for group in job.spec.groups for use in group.limits if use.limit.name}
    limits = tuple(limit_id(project, name) for name in sorted(names))
    is_follow_up = job.spec.groups[0].cause is not None
    return Template(data, project, limits, job.paused, is_follow_up, job.spec.is_notification, app_version_of(job))


def _with_arguments(
    spec: JobSpec,
    items: tuple[bytes, ...],
    limit_keys: tuple[tuple[str, ...], ...],
    argument_keys: tuple[tuple[str, ...], ...],
    argument_digest: int,
) -> JobSpec:
    """Return a spec with other values in the fields that depend on the arguments of its calls."""
    first, *others = spec.groups
    limits = tuple(replace(use, keys=keys) for use, keys in zip(first.limits, limit_keys, strict=True))
    spec = replace(spec, groups=(replace(first, items=items, limits=limits), *others))
    if spec.call is None:
        return spec
    return replace(spec, call=replace(spec.call, keys=argument_keys, digest=argument_digest))


def _without_row(job: Job) -> Job:
    """Return the template of a job."""
    spec = _with_arguments(job.spec, (), ((),) * len(job.spec.groups[0].limits), (), 0)
    spec = replace(spec, id="", delay_ms=0, start_at_ms=0, unique="", labels={})
    job = replace(job, id="", uid=0, spec=spec, mod_revision=0, token="", key="", spec_bytes=0)
    return replace(job, submitted_at_ms=0, start_at_ms=0, deadline_at_ms=0, queue_deadline_at_ms=0)


def _row_of(records: Deferred, template: bytes) -> Row:
    job, spec = records.job, records.job.spec
    groups = tuple(replace(group, mod_revision=0) for group in records.groups.values())
    return Row(
        template=template,
        id=job.id,
        uid=job.uid,
        mod_revision=job.mod_revision,
        token=job.token,
        key=job.key,
        submitted_at_ms=job.submitted_at_ms,
        start_at_ms=job.start_at_ms,
        deadline_at_ms=job.deadline_at_ms,
        queue_deadline_at_ms=job.queue_deadline_at_ms,
        spec_bytes=job.spec_bytes,
        spec_delay_ms=spec.delay_ms,
        spec_start_at_ms=spec.start_at_ms,
        unique=spec.unique,
        labels=spec.labels,
        items=spec.groups[0].items,
        limit_keys=_limit_keys(job),
        argument_keys=spec.call.keys if spec.call else (),
        argument_digest=spec.call.digest if spec.call else 0,
        lane=lane_of(job),
        tasks=sum(group.queued for group in groups),
        events=records.events,
        groups=() if groups == tuple(new_groups(job)) else groups,
    )


def _joined(template: Job, row: Row) -> Deferred:
    spec = replace(
        _with_arguments(template.spec, row.items, row.limit_keys, row.argument_keys, row.argument_digest),
        id=row.id,
        delay_ms=row.spec_delay_ms,
        start_at_ms=row.spec_start_at_ms,
        unique=row.unique,
        labels=row.labels,
    )
    job = replace(
        template,
        id=row.id,
        uid=row.uid,
        spec=spec,
        mod_revision=row.mod_revision,
        token=row.token,
        key=row.key,
        submitted_at_ms=row.submitted_at_ms,
        start_at_ms=row.start_at_ms,
        deadline_at_ms=row.deadline_at_ms,
        queue_deadline_at_ms=row.queue_deadline_at_ms,
        spec_bytes=row.spec_bytes,
    )
    groups = {group.name: replace(group, mod_revision=row.mod_revision) for group in row.groups or new_groups(job)}
    return Deferred(job, groups, row.events)
