"""Tests of the job type `cvs`: the copy equals the source, whatever it contains and whatever fails."""

import itertools
import os
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFile
from hypothesis import given, settings
from hypothesis import strategies as st

from tiflow import testing
from tiflow.framework.port import MESSAGE_BYTES_MAX
from tiflow.job_types.cvs import Cvs, copying, tree
from tiflow.job_types.cvs import job as job_module
from tiflow.job_types.cvs.ends import FsspecSource, LocalSource, LocalTarget
from tiflow.job_types.cvs.tree import Entry, Unlisted, local_lister, shards, walk

pytestmark = pytest.mark.tier(2)

Tree = dict[bytes, Any]  #: name → contents, a Tree, or ("link", target)


def write_tree(root: bytes, what: Tree) -> None:
    os.makedirs(root, exist_ok=True)
    for name, content in what.items():
        path = os.path.join(root, name)
        if isinstance(content, dict):
            write_tree(path, content)
        elif isinstance(content, tuple):
            os.symlink(content[1], path)
        else:
            with open(path, "wb") as file:
                file.write(content)
            os.chmod(path, 0o640 if len(content) % 2 else 0o755)
            os.utime(path, ns=(10**18, 10**18 + len(content)))


def read_tree(root: bytes) -> dict[bytes, tuple[object, ...]]:
    """Return all entries below a directory, with the attributes that a copy preserves."""
    found: dict[bytes, tuple[object, ...]] = {}
    for directory, names, files in os.walk(root):
        for name in (*names, *files):
            path = os.path.join(directory, name)
            status = os.lstat(path)
            if os.path.islink(path):
                content: object = os.readlink(path)
                found[os.path.relpath(path, root)] = ("link", content)
            elif os.path.isdir(path):
                found[os.path.relpath(path, root)] = ("directory", status.st_mode, status.st_mtime_ns)
            else:
                content = Path(os.fsdecode(path)).read_bytes()
                found[os.path.relpath(path, root)] = (content, status.st_mode, status.st_mtime_ns)
    return found


NAMES = (
    st.binary(min_size=1, max_size=12)
    .filter(lambda name: b"/" not in name and b"\0" not in name)
    .filter(lambda name: name not in (b".", b".."))
)
LEAVES = st.binary(max_size=300) | st.tuples(st.just("link"), NAMES)
TREES = st.recursive(
    st.dictionaries(NAMES, LEAVES, max_size=4), lambda inner: st.dictionaries(NAMES, LEAVES | inner, max_size=4)
)


def copy(source: Path | str, target: Path | str, **config: Any) -> dict[str, Any]:
    async def scenario() -> Any:
        settings = {"source": str(source), "target": str(target), **config}
        async with testing.Job(Cvs, settings) as job:
            return await job.result()

    result: dict[str, Any] = testing.run(scenario())
    return result


@settings(max_examples=60, deadline=None)
@given(what=TREES)
def test_a_copy_equals_its_source(what: Tree, tmp_path_factory: pytest.TempPathFactory):
    top = tmp_path_factory.mktemp("cvs")
    write_tree(os.fsencode(top / "source"), what)

    copy(top / "source", top / "target")

    assert read_tree(os.fsencode(top / "target")) == read_tree(os.fsencode(top / "source"))


@settings(max_examples=60, deadline=None)
@given(what=TREES, data=st.data())
def test_a_walk_can_resume_after_any_path(what: Tree, data: st.DataObject, tmp_path_factory: pytest.TempPathFactory):
    root = os.fsencode(tmp_path_factory.mktemp("walk"))
    write_tree(root, what)
    paths = [entry.path for entry in walk(local_lister(root))]
    assert len(paths) == len(set(paths)) == len(read_tree(root))
    assert [path.split(b"/") for path in paths] == sorted(path.split(b"/") for path in paths)
    if not paths:
        return

    stop = data.draw(st.integers(0, len(paths) - 1))

    assert [entry.path for entry in walk(local_lister(root), paths[stop])] == paths[stop + 1 :]


@given(sizes=st.lists(st.sampled_from([0, 10, 40, 64, 65, 200]), max_size=30), resume=st.integers(0, 3))
def test_shards_cover_each_byte_once(sizes: list[int], resume: int):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tree, "SHARD_BYTES", 64)
        patch.setattr(tree, "FILES_MAX", 5)
        entries = [Entry(b"f%d" % number, "f", size, 1) for number, size in enumerate(sizes)]
        begun = 64 * resume
        first = (entries[0], begun) if entries and entries[0].size > max(64, begun) else None

        found = list(shards(entries, 7, in_ranges=True, resume=first))

    assert [shard.number for shard in found] == list(range(7, 7 + len(found)))
    covered: dict[bytes, list[tuple[int, int]]] = {entry.path: [] for entry in entries}
    for shard in found:
        if shard.length >= 0:
            covered[shard.entries[0].path].append((shard.offset, shard.offset + shard.length))
        elif not shard.is_part:
            assert len(shard.entries) <= 5
            assert sum(entry.size for entry in shard.entries) <= 64 or len(shard.entries) == 1
            for entry in shard.entries:
                covered[entry.path].append((0, entry.size))
    finished = {shard.entries[0].path for shard in found if shard.finish}
    begun_here = {shard.entries[0].path for shard in found if shard.begin}
    assert begun_here == finished - ({entries[0].path} if first is not None and begun else set())
    for number, entry in enumerate(entries):
        parts = covered[entry.path]
        begins = begun if first is not None and number == 0 else 0
        assert parts[0][0] == begins
        assert all(one[1] == other[0] for one, other in itertools.pairwise(parts))
        assert parts[-1][1] == entry.size
        assert (entry.path in finished) == (entry.size > 64)


@pytest.fixture
def large(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A source of 300 small files and a large one of 20 shards."""
    monkeypatch.setattr(tree, "SHARD_BYTES", 10_000)
    monkeypatch.setattr(job_module, "SAVE_S", 0.001)  # copying takes no simulated time
    source = tmp_path / "source"
    for number in range(300):
        path = source / f"d{number % 7}" / f"f{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"%d" % number * 50)
    (source / "zz").write_bytes(os.urandom(195_001))
    return source


@pytest.mark.parametrize("victims", [["writer-0"], ["writer-1", "writer-0"], [""], ["", "writer-1", ""]])
def test_the_copy_is_complete_after_members_were_killed(large: Path, tmp_path: Path, victims: list[str]):
    async def scenario() -> dict[str, Any]:
        config = {"source": str(large), "target": str(tmp_path / "target")}
        async with testing.Job(Cvs, config) as job:
            for number, victim in enumerate(victims):
                copied = 30_000 * (number + 1)
                await job.until(lambda least=copied: job.status.get("bytes", 0) >= least)  # type: ignore[misc]
                job.kill(victim)
            return await job.result()  # type: ignore[no-any-return]

    result = testing.run(scenario())

    assert read_tree(os.fsencode(tmp_path / "target")) == read_tree(os.fsencode(large))
    assert result["failed"] == 0
    assert result["files"] + result["same"] == 301


def test_a_new_job_master_resumes_a_partially_copied_file(large: Path, tmp_path: Path):
    async def scenario() -> tuple[dict[str, Any], int]:
        config = {"source": str(large), "target": str(tmp_path / "target"), "worker-count": 1}
        async with testing.Job(Cvs, config) as job:
            await job.until(lambda: (job.checkpoints.get("progress") or {}).get("offset", 0) > 50_000)
            done = job.checkpoints["progress"]
            job.kill()
            result = await job.result()
            assert result["bytes"] <= done["bytes"] + 195_001 - done["offset"] + 4 * 10_000
            return result, done["offset"]

    testing.run(scenario())

    assert read_tree(os.fsencode(tmp_path / "target")) == read_tree(os.fsencode(large))


def test_a_copy_starts_over_if_the_partial_file_is_missing(large: Path, tmp_path: Path):
    target = tmp_path / "target"

    async def scenario() -> None:
        config = {"source": str(large), "target": str(target), "worker-count": 1}
        async with testing.Job(Cvs, config) as job:
            await job.until(lambda: (job.checkpoints.get("progress") or {}).get("offset", 0) > 50_000)
            job.kill()
            for partial in target.glob(".tiflow-*"):
                partial.unlink()
            await job.result()
            assert job.attempt >= 3

    testing.run(scenario())

    assert read_tree(os.fsencode(target)) == read_tree(os.fsencode(large))


def test_a_reader_sends_the_source_to_writers_on_other_executors(large: Path, tmp_path: Path):
    async def scenario() -> dict[str, Any]:
        config = {"source": str(large), "target": str(tmp_path / "target"), "source-selectors": ["zone=a"]}
        async with testing.Job(Cvs, config, faults=0.05) as job:
            await job.until(lambda: job.status.get("bytes", 0) >= 30_000)
            job.kill("reader")
            await job.until(lambda: job.status.get("bytes", 0) >= 90_000)
            job.kill("writer-0")
            return await job.result()  # type: ignore[no-any-return]

    result = testing.run(scenario())

    assert read_tree(os.fsencode(tmp_path / "target")) == read_tree(os.fsencode(large))
    assert result["failed"] == 0


def test_a_second_copy_copies_only_changed_files(large: Path, tmp_path: Path):
    target = tmp_path / "target"
    first = copy(large, target)
    assert (first["files"], first["same"]) == (301, 0)
    (large / "d1" / "f1").write_bytes(b"news")
    (large / "new").write_bytes(b"new")

    second = copy(large, target)

    assert (second["files"], second["same"]) == (2, 300)
    assert read_tree(os.fsencode(target)) == read_tree(os.fsencode(large))
    assert copy(large, target, existing="overwrite")["files"] == 302


def test_source_and_target_can_be_fsspec_urls(large: Path, tmp_path: Path):
    copy(large, "memory://cvs/copied")
    back = copy("memory://cvs/copied", tmp_path / "back")

    assert back["files"] == 301
    contents = {
        path: one[0] for path, one in read_tree(os.fsencode(tmp_path / "back")).items() if one[0] != "directory"
    }
    assert contents == {path: one[0] for path, one in read_tree(os.fsencode(large)).items() if one[0] != "directory"}


def test_unreadable_files_are_reported_and_the_others_copied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    source, target = tmp_path / "source", tmp_path / "target"
    write_tree(os.fsencode(source), {b"good": b"1", b"locked": b"2", b"more": b"3"})
    read = LocalSource.read

    def refuse(self: LocalSource, entry: Entry, *range: int) -> Any:
        if entry.path == b"locked":
            raise PermissionError(13, "Permission denied")
        return read(self, entry, *range)

    monkeypatch.setattr(LocalSource, "read", refuse)  # root may read everything

    result = copy(source, target, **{"on-error": "skip"})

    assert (result["files"], result["failed"]) == (2, 1)
    assert result["errors"] == [["locked", "Permission denied"]]
    assert sorted(path.name for path in target.iterdir()) == ["good", "more"]
    with pytest.raises(AssertionError, match="1 of the entries could not be copied: locked: Permission denied"):
        copy(source, target)


def test_a_file_that_changed_after_the_listing_is_copied_in_its_new_version(tmp_path: Path):
    source, target = LocalSource(str(tmp_path)), LocalTarget(str(tmp_path / "to"), "job")
    (tmp_path / "f").write_bytes(b"before")
    (entry,) = (one for one in walk(source.lister) if one.path == b"f")
    assert isinstance(entry, Entry)
    (tmp_path / "f").write_bytes(b"after that")

    done = copying.copy_shard(tree.Shard(0, (entry,)), source, target, compare=True, verify=True)

    assert (done.files, done.failed) == (1, 0)
    assert (tmp_path / "to" / "f").read_bytes() == b"after that"


@pytest.mark.parametrize("when", ["before", "meanwhile", "always"])
def test_a_change_at_an_fsspec_source_is_detected_even_if_the_size_is_the_same(when: str, tmp_path: Path):
    fs = fsspec.filesystem("memory")
    fs.pipe_file("/changes/f", b"old")
    source, target = FsspecSource(fs, "/changes"), LocalTarget(str(tmp_path), "job")
    (entry,) = (one for one in walk(source.lister) if isinstance(one, Entry))
    open_, opened, later = fs.open, itertools.count(), itertools.count(1)

    def change() -> None:
        fs.store["/changes/f"] = MemoryFile(fs, "/changes/f", b"new")
        fs.store["/changes/f"].created += timedelta(seconds=2 * next(later))

    def open_and_change(*args: Any) -> Any:
        file = open_(*args)
        if (when, next(opened)) == ("meanwhile", 0) or when == "always":
            change()
        return file

    fs.open = open_and_change
    if when == "before":
        change()
    try:
        done = copying.copy_shard(tree.Shard(0, (entry,)), source, target, compare=True, verify=True)
    finally:
        del fs.open
        fs.rm("/changes", recursive=True)

    if when == "always":
        assert (done.files, done.errors) == (0, [("f", "f changed while it was copied")])
    else:
        assert (done.files, done.errors) == (1, [])
        assert (tmp_path / "f").read_bytes() == b"new"


def test_a_backend_may_report_times_only_in_listings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    fs = fsspec.filesystem("memory")
    fs.pipe_file("/timeless/f", b"it")
    source, target = FsspecSource(fs, "/timeless"), LocalTarget(str(tmp_path), "job")
    (entry,) = (one for one in walk(source.lister) if isinstance(one, Entry))
    monkeypatch.setattr(fs, "info", lambda path: {"name": path, "type": "file", "size": 2}, raising=False)

    done = copying.copy_shard(tree.Shard(0, (entry,)), source, target, compare=True, verify=True)

    assert (done.files, done.errors) == (1, [])
    assert (tmp_path / "f").stat().st_mtime_ns == entry.mtime_ns > 0


def test_a_failed_verification_leaves_no_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    source, target = LocalSource(str(tmp_path)), LocalTarget(str(tmp_path / "to"), "job")
    (tmp_path / "f").write_bytes(b"contents")
    entry = next(one for one in walk(source.lister) if one.path == b"f")
    assert isinstance(entry, Entry)
    write = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, at: write(fd, b"X" * len(data), at))

    done = copying.copy_shard(tree.Shard(0, (entry,)), source, target, compare=True, verify=True)

    assert done.failed == 1
    assert "verification failed" in done.errors[0][1]
    assert os.listdir(tmp_path / "to") == []


@pytest.mark.parametrize("path", [b"../out", b"/etc/passwd", b"a/../../b", b""])
def test_paths_that_point_outside_of_the_tree_are_rejected(path: bytes, tmp_path: Path):
    source, target = LocalSource(str(tmp_path)), LocalTarget(str(tmp_path / "to"), "job")

    done = copying.copy_shard(tree.Shard(0, (Entry(path, "f"),)), source, target, compare=False, verify=False)

    assert "points outside of the tree" in done.errors[0][1]


def test_a_missing_source_and_an_unreadable_directory_are_reported(tmp_path: Path):
    with pytest.raises(AssertionError, match="does not exist"):
        copy(tmp_path / "nothing", tmp_path / "target")

    def ls(directory: bytes) -> list[Entry | Unlisted]:
        if directory == b"locked":
            raise PermissionError(13, "Permission denied")
        return [] if directory else [Entry(b"locked", "d"), Entry(b"open", "d")]

    assert list(walk(ls)) == [
        Entry(b"locked", "d"),
        Unlisted(b"locked", "cannot be listed: Permission denied"),
        Entry(b"open", "d"),
    ]


@pytest.mark.parametrize(
    ("config", "text"),
    [
        ({"target": "/t"}, "source"),
        ({"source": "relative", "target": "/t"}, "source"),
        ({"source": "/s", "target": "/t", "worker-count": 0}, "worker-count"),
        ({"source": "/s", "target": "/t", "wrong": 1}, "wrong"),
        ({"source": "/s", "target": "/t", "existing": "maybe"}, 'existing = "maybe"'),
        ({"source": "/s", "target": "/t", "on-error": "cry"}, 'on-error = "cry"'),
        ({"source": "/s", "target": "/t", "source-selectors": ["="]}, "selectors"),
        (
            {"source": "/s", "target": "/t", "target-selectors": ["node~("]},
            "target-selectors: the regex '\\(' does not",
        ),
        ({"source": "/s/", "target": "file:///s/x/../to"}, 'target = "file:///s/x/../to": is inside the source'),
        ({"source": "/", "target": "/t"}, "is inside the source"),
        ({"source": "/s", "target": "/s"}, "is inside the source"),
    ],
)
def test_an_invalid_config_is_rejected_with_the_name_of_the_key(config: dict[str, Any], text: str):
    with pytest.raises(ValueError, match=text):
        Cvs.check(config)


def test_source_and_target_may_have_the_same_path_on_different_executors():
    Cvs.check({"source": "/s", "target": "/s", "source-selectors": ["zone=eu"]})
    Cvs.check({"source": "/s", "target": "/s-2"})


def test_deep_trees_do_not_exceed_the_recursion_limit():
    def ls(directory: bytes) -> list[Entry]:
        depth = directory.count(b"/") + 1 if directory else 0
        return [Entry(directory + b"/d" if directory else b"d", "d")] if depth < 5_000 else []

    assert len(list(walk(ls))) == 5_000


def test_a_shard_fits_into_one_message():
    assert tree.ENTRIES_BYTES_MAX + 40 * tree.FILES_MAX + 4_096 * 2 < MESSAGE_BYTES_MAX


def test_a_copy_never_has_the_rights_of_the_owner_of_the_source(tmp_path: Path):
    """Copies belong to the executor's user, perhaps root."""
    write_tree(
        os.fsencode(tmp_path / "in"), {b"tool": b"#!/bin/sh", b"large": b"x" * 5_000_000, b"shared": {b"a": b"1"}}
    )
    for name in ("tool", "large", "shared"):
        os.chmod(tmp_path / "in" / name, 0o7755)

    copy(tmp_path / "in", tmp_path / "out")

    modes = [(tmp_path / "out" / name).stat().st_mode & 0o7777 for name in ("tool", "large", "shared")]
    assert modes == [0o1755] * 3


def test_symbolic_links_at_the_target_are_replaced_and_not_followed(tmp_path: Path):
    """Otherwise whoever can write to the target could overwrite any file with the rights of the executor."""
    what: Tree = {b"dir": {b"sub": {b"file": b"new"}}, b"file": b"new", b"empty": {}}
    write_tree(os.fsencode(tmp_path / "in"), what)
    write_tree(os.fsencode(tmp_path / "secret"), {b"file": b"old", b"sub": {b"file": b"old"}})
    before = read_tree(os.fsencode(tmp_path / "secret"))
    outside = ("link", os.fsencode(tmp_path / "secret"))
    write_tree(
        os.fsencode(tmp_path / "out"),
        {b"dir": outside, b"file": ("link", os.fsencode(tmp_path / "secret/file")), b"empty": outside},
    )

    assert copy(tmp_path / "in", tmp_path / "out")["failed"] == 0

    assert read_tree(os.fsencode(tmp_path / "secret")) == before
    assert read_tree(os.fsencode(tmp_path / "out")) == read_tree(os.fsencode(tmp_path / "in"))


@pytest.mark.parametrize("verify", [False, True])
def test_holes_stay_holes(verify: bool, tmp_path: Path):
    (tmp_path / "in").mkdir()
    with open(tmp_path / "in/disk", "wb") as file:
        file.write(b"start")
        file.seek(50_000_000)
        file.write(b"end")
        file.truncate(60_000_000)

    copy(tmp_path / "in", tmp_path / "out", verify=verify)

    assert (tmp_path / "out/disk").read_bytes() == (tmp_path / "in/disk").read_bytes()
    assert (tmp_path / "out/disk").stat().st_blocks * 512 < 2_000_000


@pytest.mark.parametrize("replace", ["file", "directory", "pipe"])
def test_a_source_that_was_replaced_by_a_link_after_the_listing_is_not_followed(replace: str, tmp_path: Path):
    """Otherwise the owner of the source could read any file with the rights of the executor."""
    write_tree(os.fsencode(tmp_path / "in"), {b"dir": {b"file": b"old"}})
    write_tree(os.fsencode(tmp_path / "secret"), {b"file": b"secret"})
    (listed,) = [entry for entry in walk(local_lister(os.fsencode(tmp_path / "in"))) if entry.kind == tree.FILE]
    path = tmp_path / "in/dir/file"
    path.unlink()
    if replace == "file":
        path.symlink_to(tmp_path / "secret/file")
    elif replace == "pipe":
        os.mkfifo(path)
    else:
        path.parent.rmdir()
        path.parent.symlink_to(tmp_path / "secret")

    source, target = LocalSource(str(tmp_path / "in")), LocalTarget(str(tmp_path / "out"), "tag")
    done = copying.copy_shard(tree.Shard(0, entries=[listed]), source, target, compare=False, verify=False)

    assert done.failed == 1
    assert not (tmp_path / "out/dir/file").exists()


def test_writers_replace_the_same_link_at_the_same_time(tmp_path: Path):
    for number in range(50):
        root = tmp_path / str(number)
        root.mkdir()
        for name in "abcdefgh":
            (root / name).symlink_to(tmp_path)
        entries = [
            Entry(f"{name}/file-{thread}".encode(), tree.FILE, 1, 1, 0o644)
            for thread in range(4)
            for name in "abcdefgh"
        ]
        targets = [LocalTarget(str(root), str(thread)) for thread in range(4)]
        with ThreadPoolExecutor(4) as pool:
            parts = [entries[thread * 8 : thread * 8 + 8] for thread in range(4)]
            list(
                pool.map(
                    lambda target, part: [target.put(one, iter([b"x"]), verify=False) for one in part], targets, parts
                )
            )
        assert len(list(root.glob("*/file-*"))) == 32


def test_zeros_replace_older_data_of_a_partial_file(tmp_path: Path):
    target, entry = LocalTarget(str(tmp_path), "tag"), Entry(b"file", tree.FILE, 8, 1, 0o444)
    target.begin(entry)
    target.put_range(entry, 0, iter([b"abcdefgh"]), verify=True)
    target.put_range(entry, 0, iter([bytes(4)]), verify=True)
    target.finish(entry)

    assert (tmp_path / "file").read_bytes() == b"\0\0\0\0efgh"


def test_a_restarted_copy_copies_the_files_that_had_failed(tmp_path: Path):
    async def scenario() -> None:
        config = {"source": str(tmp_path / "in"), "target": str(tmp_path / "out")}
        async with testing.Job(Cvs, config) as job:
            assert await job.ended() == "Failed"
            saved = job.checkpoints["progress"]
        (tmp_path / "out/a").rmdir()
        async with testing.Job(Cvs, config) as job:
            job.checkpoints["progress"] = saved
            assert (await job.result())["failed"] == 0

    write_tree(os.fsencode(tmp_path / "in"), {b"a": b"1", b"b": b"2"})
    (tmp_path / "out/a").mkdir(parents=True)

    testing.run(scenario())

    assert (tmp_path / "out/a").read_bytes() == b"1"


def test_a_copy_to_a_tmp_that_is_removed_with_the_task_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    async def scenario() -> None:
        async with testing.Job(Cvs, {"source": str(tmp_path), "target": "/tmp/tiflow-lost"}) as job:
            assert await job.ended() == "Failed"

    (tmp_path / "a").touch()
    monkeypatch.setenv("TIFLOW_OWN_TMP", "1")

    testing.run(scenario())
