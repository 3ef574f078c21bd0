"""The data of different clusters and restores in one data directory."""

import os
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from tiflow.base import shared_store
from tiflow.errors import FailedPrecondition
from tiflow.exec.data import layout, output_files, persist
from tiflow.exec.data.set_aside import Lineage, LineageStore

A: Lineage = (("a", 0),)
EARLY, LATE = (*A, ("early", 10)), (*A, ("late", 20))


def join(directory: Path, cluster: str, lineage: Lineage, *new: int, replaces: str = "") -> dict[int, str]:
    """Start an executor, and run new jobs. Return the history that has written each job in use."""
    LineageStore(str(directory)).join(cluster, lineage, replaces)
    for kind in layout.KINDS:
        for uid in new:
            (directory / kind / str(uid) / lineage[-1][0]).mkdir(parents=True)
    first, *others = (
        {int(job.name): "+".join(os.listdir(job)) for job in (directory / kind).glob("*") if job.name.isdigit()}
        for kind in layout.KINDS
    )
    assert others == [first, first]
    return first


def test_each_history_has_its_own_jobs_and_those_of_its_backup(tmp_path: Path):
    join(tmp_path, "a", A, 10, 11, 21)

    assert join(tmp_path, "a", EARLY, 11, 12) == {10: "a", 11: "early", 12: "early"}
    assert join(tmp_path, "b", LATE) == {10: "a", 11: "a"}
    assert join(tmp_path, "empty", (("empty", 0),), 10) == {10: "empty"}
    assert join(tmp_path, "c", (*EARLY, ("again", 11))) == {10: "a", 11: "early"}
    assert join(tmp_path, "a", A) == {10: "a", 11: "a", 21: "a"}


def test_a_cluster_that_takes_over_a_database_gets_the_data_of_the_lost_cluster(tmp_path: Path):
    join(tmp_path, "a", A, 10, 11)
    join(tmp_path, "lost", EARLY, 11)
    join(tmp_path, "empty", (("empty", 0),), 10)

    assert join(tmp_path, "new", (("lost", 0), ("new", 99)), replaces="lost") == {10: "a", 11: "early"}


@pytest.mark.parametrize("after", [A, EARLY])
def test_a_crash_at_any_step_mixes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, after: Lineage):
    rename = os.rename
    for steps in range(7):
        directory, made = tmp_path / str(steps), count()
        join(directory, "a", EARLY, 11)
        join(directory, "a", A, 11)

        with monkeypatch.context() as patch, suppress(ZeroDivisionError):
            patch.setattr(os, "rename", lambda *names, at=steps, made=made: 1 / (next(made) - at) and rename(*names))
            LineageStore(str(directory)).join("a", EARLY)

        assert join(directory, "a", after) == {11: after[-1][0]}


def test_a_restart_in_the_same_cluster_lists_no_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    join(tmp_path, "a", EARLY, 11)
    monkeypatch.delattr(os, "listdir")
    monkeypatch.delattr(os, "scandir")

    assert not LineageStore(str(tmp_path)).join("a", EARLY)


def test_data_without_a_record_stays_in_use_but_a_damaged_record_is_an_error(tmp_path: Path):
    join(tmp_path, "a", A, 11)
    (tmp_path / "histories.json").write_bytes(bytes(50))
    with pytest.raises(FailedPrecondition, match=r"histories\.json is damaged"):
        join(tmp_path, "b", EARLY)

    (tmp_path / "histories.json").unlink()
    assert join(tmp_path, "b", EARLY) == {11: "a"}


def test_an_attempt_that_a_restored_cluster_repeats_has_only_its_own_files(tmp_path: Path):
    sandbox = str(tmp_path / "work/1")
    (work := Path(sandbox, "c1")).mkdir(parents=True)
    for name in ("old", "new"):
        (work / name).touch()
        output_files.collect(str(work), ["*"], layout.new_files(sandbox, 0, 1))
        persist.store_files(sandbox, persist.AttemptKey(7, 0, 1), print)

    assert os.listdir(tmp_path / "files/7/0.1") == ["new"]


@pytest.mark.parametrize("directory", ["..", "cluster-", "cluster-a..", "other"])
def test_a_task_cannot_name_another_directory_of_the_store(tmp_path: Path, directory: str):
    (tmp_path / "results/7").mkdir(parents=True)
    (tmp_path / f"results/7/shared.{directory}").touch()  # which it can without a sandbox

    assert layout.store_dirs(str(tmp_path), 7) == []
    assert shared_store.directory_of("s3://store", f"s3://store/{directory}/7/0.1") == ""
