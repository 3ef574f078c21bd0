"""The check of a backup finds the durable results of archived jobs."""

from tiflow.master.archive.backup_check import ended_results
from tiflow.meta.archive_file import ArchivePage
from tiflow.meta.records import JobRecord, JobRow
from tiflow.sched.machine import Machine
from tiflow.spec.data.blobs import Key, Use
from tiflow.spec.model import Blob

KEY = Key("default", Blob("0" * 64, 100_000))


def archived(uid: int, use: Use) -> JobRecord:
    fields = dict.fromkeys(JobRow.__struct_fields__, 0) | {"uid": uid, "id": f"job-{uid}", "project": "default"}
    return JobRecord(uid, JobRow(**fields), blobs=((KEY.blob, use),))


def test_only_the_results_that_the_archive_still_refers_to_are_needed():
    records = [archived(uid, Use.RESULT) for uid in (1, 2, 3)]
    records += [JobRecord(2), archived(3, Use.RETRY), archived(4, Use.SPARE)]
    pages = [ArchivePage(at, at + 1, ((at + 1, record),)) for at, record in enumerate(records)]

    assert ended_results(Machine().state, pages) == [("job-1", [KEY])]
