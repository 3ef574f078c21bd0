"""The backup of a stopped master is checked and restored, without any processes."""

import tracemalloc
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.system.metadata.conftest import listed
from tests.system.metadata.masters import Master
from tiflow.errors import FailedPrecondition
from tiflow.master.archive.copy import page_of
from tiflow.master.backups import backup_file
from tiflow.master.backups.backup_blobs import ExecutorAccess
from tiflow.meta.archive_file import ArchiveFile
from tiflow.raft import backup
from tiflow.spec.data.items import items_encode
from tiflow.spec.model import Attachment, Blob

MEMBERS = ("m:1",)


def back_up(master: Master, directory: Path, archived: int) -> Path:
    """Write the data directory of a master whose archive has this many changes, and back it up."""
    state = b"".join(master.machine.snapshot())
    times = {"term": 1, "last_term": 1, "last_index": 9}
    saved = backup.Backup(cluster_id="c", member="m:1", members=MEMBERS, may_vote=True, state=state, **times)
    backup.restore(saved, [saved], directory / "old/raft", name="m:1", members=MEMBERS)
    with closing(ArchiveFile(directory / "old/raft")) as file:
        file.write(page_of(0, master.cluster.archive[:archived]))
    backup_file.save(
        backup_file.parts_of_member(directory / "old", ExecutorAccess(None, (), print)), directory / "backup"
    )
    return directory / "backup"


@pytest.fixture
def master(tmp_path: Path) -> Master:
    master = Master(tmp_path / "master")
    master.ended("first")
    master.ended("second")
    master.archive_ended()
    master.start("waiting", count=3)
    return master


def test_a_restore_has_the_state_and_the_archive_and_begins_a_history(master: Master, tmp_path: Path):
    path = back_up(master, tmp_path, archived=2)

    verified, archived = backup_file.verify(path, tmp_path / "scratch")
    restored = backup_file.restore([path], tmp_path / "new/raft", name="m:1", members=MEMBERS)

    assert (verified.findings.is_complete, archived) == (True, 2)
    assert restored.state.calls == master.state.calls
    old, new = restored.state.cluster_row.histories
    assert (old.id, new.id, new.after, new.revision) == ("c", "", master.state.next_uid - 1, master.state.revision)
    with closing(ArchiveFile(tmp_path / "new/raft")) as file:
        assert [row.id for row in listed(file.history)] == ["second", "first"]


def peak_bytes(run: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        run()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_verify_and_restore_keep_few_copies_of_the_state(master: Master, tmp_path: Path):
    for number in range(200):
        master.start(f"large-{number}", items=items_encode([bytes(60_000)]))
    path = back_up(master, tmp_path, archived=2)

    verifying = peak_bytes(lambda: backup_file.verify(path, tmp_path / "scratch"))
    restoring = peak_bytes(lambda: backup_file.restore([path], tmp_path / "new/raft", name="m:1", members=MEMBERS))

    assert verifying / path.stat().st_size < 3
    assert restoring / path.stat().st_size < 4


@pytest.mark.parametrize("fault", ["", "lost", "changed"])
def test_verify_compares_the_last_change_of_each_archived_job(master: Master, tmp_path: Path, monkeypatch, fault):
    page = page_of(0, master.cluster.archive)
    first, second = (record for _, record in page.changes)
    changed_during_backup = replace(page, after=2, to=3, changes=((3, first),))
    page = replace(page, changes=((1, replace(first, body=second.body)), (2, second)))
    monkeypatch.setattr(backup_file, "_pages_of_member", lambda *args: iter([page, changed_during_backup]))
    path, write = back_up(master, tmp_path, archived=2), ArchiveFile.write
    if fault:
        changes = ((2, replace(second, body=first.body)),) if fault == "changed" else ()
        wrong = replace(page, changes=(page.changes[0], *changes))
        monkeypatch.setattr(ArchiveFile, "write", lambda file, given: write(file, given if given.after else wrong))
        with pytest.raises(FailedPrecondition, match=r"archived job.* is missing or different"):
            backup_file.verify(path, tmp_path / "scratch")
    else:
        assert backup_file.verify(path, tmp_path / "scratch")[1] == 2


def test_a_restore_names_what_it_would_lose(master: Master, tmp_path: Path):
    master.start("data", attachments=(Attachment(Blob("0" * 64, 10)),))
    path = back_up(master, tmp_path, archived=1)

    with pytest.raises(backup_file.WouldLose, match=r"lacks up to 1 archived jobs.* missing for job data"):
        backup_file.restore([path], tmp_path / "new/raft", name="m:1", members=MEMBERS)
    restored = backup_file.restore([path], tmp_path / "new/raft", name="m:1", members=MEMBERS, allow_loss=True)

    assert restored.state.cluster_row.histories[-1].lacks_jobs


@pytest.mark.parametrize("has_online_backup", [False, True])
@pytest.mark.parametrize(("survivors", "lacks_writes"), [(1, True), (2, False)])
def test_only_offline_backups_of_a_majority_contain_all_writes(
    tmp_path: Path, survivors: int, lacks_writes: bool, has_online_backup: bool
):
    members = "m:1", "m:2", "m:3"
    state = b"".join(Master(tmp_path / "master").machine.snapshot())
    times = {"term": 1, "last_term": 1, "last_index": 9}
    last = backup.Backup(cluster_id="c", member="m:3", members=members, may_vote=True, state=state, **times)
    backups = [replace(last, member=member) for member in members[:survivors]]
    if has_online_backup:
        backups.append(replace(last, last_index=5, online=True))
    paths = [tmp_path / saved.member for saved in backups]
    for saved, path in zip(backups, paths, strict=True):
        path.write_bytes(backup.encode(saved))

    restored = backup_file.restore(paths, tmp_path / "new/raft", name="m:1", members=MEMBERS, allow_loss=True)

    assert restored.state.cluster_row.histories[-1].lacks_writes is lacks_writes
