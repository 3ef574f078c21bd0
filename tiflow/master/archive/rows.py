"""Converts between the rows of a job in the state, and its record in the archive and in the metadata database.

Rows are frozen, so the functions that do not take the replicated state may run in a thread.
"""

import zlib
from hashlib import blake2b
from typing import TypedDict, cast

import structlog
from msgspec import MsgspecError, msgpack
from msgspec.structs import replace

from tiflow.errors import Unavailable
from tiflow.master.translation import blobs
from tiflow.master.translation.blobs import CODE_TABLES
from tiflow.master.translation.outcomes import encode_result, has_returned_none
from tiflow.master.views.jobs import job_info, job_state, pack_info
from tiflow.meta.records import JobRecord, JobRow, SharedCode
from tiflow.sched.actions.archive import counted_as
from tiflow.sched.actions.data.results import decode_result
from tiflow.sched.actions.lookup import options_of
from tiflow.sched.actions.recovery.code import Rows, code_of
from tiflow.sched.machine import ArchiveUpdate
from tiflow.sched.state.calls import Call, Outcome, Phase
from tiflow.sched.state.cluster import Bounds, Release, Template
from tiflow.sched.state.parts import Chunk, Input, KeptLog, Map, Page, Published, Signal, Step, WorkflowRow
from tiflow.sched.state.state import State
from tiflow.spec.model import NOTIFICATION
from tiflow.views.records import JobInfo, TaskCounts

ROW_BYTES = 150  #: approximate size of a row with its index entries, apart from its long values
COMPRESSED_BYTES_MIN = 2_000  #: compressing less would take longer than storing it
UNPACKED_BYTES_MAX = 16 << 30  #: a body that claims to be larger is corrupt
_ZLIB_HEADER = b"\x78"  #: no msgpack map begins with this byte
_BOUNDS = Bounds()

log = structlog.get_logger()


class _Body(TypedDict, total=False):
    """The format of `JobRecord.body` and `SharedCode.body`."""

    calls: list[Call]
    maps: list[Map]
    chunks: list[Chunk]
    pages: list[Page]
    inputs: list[Input]
    workflows: list[WorkflowRow]
    steps: list[Step]
    signals: list[Signal]
    published: list[Published]
    logs: list[KeptLog]
    templates: list[Template]
    releases: list[Release]


_encode = msgpack.Encoder().encode
_decode = msgpack.Decoder(_Body).decode


def pack(rows: Rows) -> bytes:
    data = _encode(rows)
    if len(data) < COMPRESSED_BYTES_MIN:
        return data
    return zlib.compress(data, level=1)


def pack_code(project: str, code_rows: Rows) -> SharedCode:
    body = pack(code_rows)
    digest = blake2b(project.encode() + body, digest_size=16).hexdigest()
    return SharedCode(digest, project, body, blobs.of_code(code_rows))


def unpack(record: JobRecord) -> Rows:
    """Return the rows of a job with its code, as `rows_of_job` has returned them. Raises Unavailable."""
    if record.code is None or not record.body:
        raise Unavailable(f"the job with uid {record.uid} cannot be read: the database has rejected or lost its rows")
    try:
        return unpack_body(record.body) | unpack_body(record.code.body)
    except (MsgspecError, zlib.error) as error:
        raise Unavailable(f"the job with uid {record.uid} cannot be read: {error}") from None


def unpack_body(body: bytes) -> Rows:
    """Decode the rows that `pack` has encoded for the archive. Raises MsgspecError or zlib.error."""
    if body.startswith(_ZLIB_HEADER):
        body = zlib.decompressobj().decompress(body, UNPACKED_BYTES_MAX)
    return cast("Rows", _decode(body))


def state_of(rows: Rows) -> State:
    """Return a state that contains only these rows."""
    state = State(_BOUNDS)
    _add_rows(state, rows)
    return state


def _add_rows(state: State, rows: Rows) -> None:
    for name, some_rows in rows.items():
        table = state.tables[name]
        for row in some_rows:
            table.put(row)
    state.undo_log.clear()


def job_row(state: State, job: Call, code: str = "", change: int = 0) -> JobRow:
    """Return the summary of a job for the archive and the metadata database, without its size."""
    try:
        info = job_info(state, job)
        packed = None if job.outcome is None else pack_info(state, job, info)
    except Exception:  # one such job would stop the archive on all masters, and their logs could never be compacted
        log.exception("job_not_described", throttle="job_not_described", job_id=job.request.id)
        info = _bare_info(state, job)
        packed = None if job.outcome is None else _encode(info)
    counts = info.tasks
    kept_until_ms, keep_ms = 0, options_of(state, job).keep_ms
    if job.outcome is not None and keep_ms is not None:
        kept_until_ms = job.ended_at_ms + keep_ms
    return JobRow(
        uid=job.uid,
        id=info.id,
        project=info.project,
        state=info.state,
        type=info.type,
        priority=job.priority,
        total=counts.total,
        succeeded=counts.succeeded,
        failed=counts.failed,
        canceled=counts.canceled,
        submitted_at_ms=job.submitted_at_ms,
        started_at_ms=job.started_at_ms,
        ended_at_ms=job.ended_at_ms,
        kept_until_ms=kept_until_ms,
        checksum=checksum_of(job),
        info=packed,
        code=code,
        change=change,
    )


def _bare_info(state: State, job: Call) -> JobInfo:
    """Return a minimal view of a job, without decoding its code or reading its steps and results."""
    is_notification = job.outcome is not None and counted_as(state, job) == NOTIFICATION
    return JobInfo(
        id=job.request.id,
        uid=job.uid,
        state=job_state(state, job),
        type=NOTIFICATION if is_notification else "python",
        project=job.request.project,
        tasks=TaskCounts(total=job.count),
        submitted_at_ms=job.submitted_at_ms,
        ended_at_ms=job.ended_at_ms or None,
    )


def checksum_of(job: Call) -> int:
    """Return a checksum of a job's row, which shows whether the metadata database has an outdated copy. The progress
    of a map is not included."""
    return zlib.crc32(_encode(job)) + 1


class RecordPacker:
    """Makes the records of one batch of jobs, and encodes the code that they share only once."""

    def __init__(self) -> None:
        #: By the ids of the rows. The value keeps these rows alive, so no other objects can have their ids.
        self._code: dict[tuple[object, ...], tuple[SharedCode, Rows, Rows]] = {}
        self._states: dict[str, State] = {}  #: by the digest of some code, a state with that code and its jobs

    def for_archive(self, update: ArchiveUpdate) -> JobRecord:
        change = update.change
        if change.action != "store":
            return JobRecord(change.uid, is_deleted=change.action == "delete")
        own_rows, code, code_rows = self._split(update.rows)
        (job,) = own_rows["calls"]
        state = self._states.get(code.digest)
        if state is None:
            state = self._states[code.digest] = state_of(code_rows)
        elif job.uid in state.calls:  # it has run again, and may have lost some of its parts
            state = state_of(code_rows)
        state.calls.load([(job.uid, None, job)])  # no view of an ended job needs the indexes of its own row
        if len(own_rows) > 1:
            _add_rows(state, own_rows | {"calls": []})

        body, uses = pack(own_rows), blobs.uses_of_rows(own_rows, blobs.use_of(job))
        row = job_row(state, job, code=code.digest, change=change.number)
        size_bytes = len(body) + len(row.info or b"") + ROW_BYTES * (2 + len(uses))
        return JobRecord(job.uid, replace(row, archived_bytes=size_bytes), body, code, tuple(uses.items()))

    def for_mirror(self, row: JobRow, rows: Rows) -> JobRecord:
        own_rows, code, _ = self._split(rows)
        if row.ended_at_ms:
            own_rows = _without_values(own_rows)
        return JobRecord(row.uid, replace(row, code=code.digest), pack(own_rows), code)

    def _split(self, rows: Rows) -> tuple[Rows, SharedCode, Rows]:
        """Return the rows of a job without its code, and its code both encoded and as rows."""
        own_rows = rows.copy()
        templates, releases = own_rows.pop("templates", []), own_rows.pop("releases", [])
        project = rows["calls"][0].request.project
        key = (project, *map(id, templates), *map(id, releases))
        known = self._code.get(key)
        if known is None:
            # These fields change while the code stays the same. No job needs the checksums of the files.
            code_rows: Rows = {
                "templates": [replace(template, is_current=True, check_at_ms=0) for template in templates],
                "releases": [replace(release, check_at_ms=0, files=b"") for release in releases],
            }
            known = self._code[key] = pack_code(project, code_rows), code_rows, rows
        return own_rows, known[0], known[1]


def rows_for_mirror(state: State, job: Call) -> Rows:
    """Return the rows of a job, without the parts that the metadata database never stores."""
    rows: Rows = {"calls": [job]}
    for name in ("maps", "workflows"):
        if job.uid in state.tables[name]:
            rows[name] = [state.tables[name][job.uid]]
    for name in ("inputs",) if job.outcome is None else ("chunks", "pages"):
        parts = state.index.parts.with_prefix((job.uid, name))
        if parts:
            rows[name] = [state.tables[name][key] for _, _, key in parts]
    return rows | code_of(state, job)


def archived_for_mirror(record: JobRecord) -> JobRecord:
    """Return an archived job's record without its values, for the metadata database. Raises Unavailable."""
    rows = {name: some_rows for name, some_rows in unpack(record).items() if name not in CODE_TABLES}
    return replace(record, body=pack(_without_values(rows)), blobs=())


def _without_values(rows: Rows) -> Rows:
    """Return the metadata of an ended job: its errors, but no results, inputs, steps, values or logs."""
    (job,) = rows["calls"]
    assert job.outcome is not None
    outcome = _without_value(job.outcome)
    if has_returned_none(job):  # after a rebuild, a workflow can then continue past this job
        outcome = job.outcome
    elif job.phase is Phase.SUCCEEDED and job.outcome.values:  # otherwise it would seem to have returned nothing
        outcome = replace(outcome, values=(encode_result(b""),))
    kept: Rows = {"calls": [replace(job, outcome=outcome)]}
    kept |= {name: rows[name] for name in ("maps", "workflows", "chunks") if name in rows}
    for page in rows.get("pages", ()):
        results = [replace(one, outcome=_without_value(one.outcome)) for one in map(decode_result, page.results)]
        kept.setdefault("pages", []).append(replace(page, results=tuple(map(_encode, results)), blobs=()))
    return kept


def _without_value(outcome: Outcome) -> Outcome:
    return replace(outcome, values=(), blobs=())
