"""Erases the arguments of ended jobs from their records in the metadata database. All functions may run in a thread.

A rebuild needs only the arguments of unfinished jobs, and a retry reads the archive of the masters.
"""

import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache

from msgspec import MsgspecError, msgpack
from msgspec.structs import replace

from tiflow.master.archive import rows
from tiflow.meta.records import JobRecord, SharedCode
from tiflow.sched.actions.data.results import decode_result
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.options import CallOptions
from tiflow.sched.state.parts import Page
from tiflow.spec.model import Python, TaskSpec


def erase_arguments(records: Iterable[JobRecord]) -> tuple[JobRecord, ...]:
    """Return the records without the arguments of ended jobs, and with the mark described at `JobRow.checksum`."""
    erase_code = cache(_erase_code)  # most jobs share their code
    return tuple(_erase_record(record, erase_code) for record in records)


def _erase_record(record: JobRecord, erase_code: Callable[[SharedCode], SharedCode]) -> JobRecord:
    if record.job is None:
        return record
    row = replace(record.job, checksum=-abs(record.job.checksum))
    if row.info is None or record.code is None:
        return replace(record, job=row)
    with suppress(zlib.error, MsgspecError, UnicodeDecodeError):  # one damaged row must not stop all writes
        info = msgpack.decode(row.info, type=dict) | {"arguments": "", "unique": ""}
        row = replace(row, info=msgpack.encode(info))
        body, code = _erase_body(record), erase_code(record.code)
        row = replace(row, code=code.digest)
        record = replace(record, body=body, code=code)
    return replace(record, job=row)


def _erase_body(record: JobRecord) -> bytes:
    body = rows.unpack_body(record.body)
    body["calls"] = [_erase_call(job) for job in body["calls"]]
    if "pages" in body:
        body["pages"] = [_erase_page(page) for page in body["pages"]]
    if "workflows" in body:
        body["workflows"] = [replace(row, local_step=None, crash=None) for row in body["workflows"]]
    return rows.pack(body)


def _erase_call(job: Call) -> Call:
    request = job.request
    digest = request.digest or request.digest_of_bytes()  # after a rebuild, a workflow recognizes its children by it
    request = replace(request, arguments=b"", preview="", limit_keys=b"", unique="", digest=digest)
    if request.cause is not None:
        request = replace(request, cause=replace(request.cause, call=None))
    if request.overrides is not None:
        overrides = replace(request.overrides, values=_erase_follow_ups(request.overrides.values))
        request = replace(request, overrides=overrides)
    if job.stop is not None:  # an exception contains a preview of the arguments
        job = replace(job, stop=replace(job.stop, values=()))
    return replace(job, request=request, keys=(), holds=())


def _erase_page(page: Page) -> Page:
    results = (replace(decode_result(result), items=b"") for result in page.results)
    return replace(page, results=tuple(map(msgpack.encode, results)))


def _erase_follow_ups(options: CallOptions) -> CallOptions:
    for name in ("on_failure", "on_success"):
        if follow_up := getattr(options, name):
            options = replace(options, **{name: replace(follow_up, arguments=b"", limit_keys=b"")})
    return options


def _erase_code(code: SharedCode) -> SharedCode:
    code_rows = rows.unpack_body(code.body)
    code_rows["templates"] = [_erase_template(template) for template in code_rows["templates"]]
    return rows.pack_code(code.project, code_rows)


def _erase_template(template: Template) -> Template:
    """Return a script's template without its stdin or pickled functions, which may contain bound arguments."""
    if template.version:
        return template
    task = msgpack.decode(template.payload, type=TaskSpec)
    if isinstance(task.work, Python):
        task = replace(task, work=replace(task.work, functions=(), initializer=b"", code=b""))
    else:
        task = replace(task, work=replace(task.work, stdin=""))
    return replace(template, payload=msgpack.encode(task), options=_erase_follow_ups(template.options))
