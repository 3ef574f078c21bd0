"""The check of a backup finds the blobs of archived jobs."""

from msgspec.structs import replace

from tiflow.master.backups.backup_check import ended_jobs
from tiflow.meta.archive_file import ArchivePage
from tiflow.meta.records import JobRecord, JobRow, SharedCode
from tiflow.sched.machine import Machine
from tiflow.spec.data.blobs import Key, Use
from tiflow.spec.model import Blob

KEY = Key("default", Blob("0" * 64, 100_000))


def archived(uid: int, use: Use) -> JobRecord:
    fields = dict.fromkeys(JobRow.__struct_fields__, 0) | {"uid": uid, "id": f"job-{uid}", "project": "default"}
    return JobRecord(uid, JobRow(**fields), blobs=((KEY.blob, use),))


def test_the_values_and_the_code_that_the_archive_still_refers_to_are_found():
    code = SharedCode("digest", "default", b"", (Blob("1" * 64, 100_000),))
    records = [archived(uid, Use.RESULT) for uid in (1, 2, 3)]
    failed = archived(3, Use.RETRY)
    records += [JobRecord(2), replace(failed, job=replace(failed.job, state="failed", code="digest"), code=code)]
    pages = [ArchivePage(at, at + 1, ((at + 1, record),)) for at, record in enumerate(records)]

    assert ended_jobs(Machine().state, pages) == [
        ("job-1", {KEY: Use.RESULT}),
        ("job-3", {KEY: Use.RETRY, Key("default", code.blobs[0]): Use.RETRY}),
    ]
