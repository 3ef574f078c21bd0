"""Which files a client sends, and what an executor makes of them."""

import hashlib
import os
import random
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from tests.unit.client.project_files import write
from tests.unit.exec.conftest import context_in
from tiflow.client.futures.templates import _versions_of
from tiflow.client.shipping import working_dir
from tiflow.client.shipping.inputs import shared_inputs
from tiflow.client.shipping.sent_files import ship_files
from tiflow.errors import InvalidArgument, NoSpace
from tiflow.exec.agent.actions import Assignment
from tiflow.exec.data import unpacking
from tiflow.exec.prepare.task_files import TaskFiles
from tiflow.spec.data import packs
from tiflow.spec.data.items import items_encode
from tiflow.spec.data.packs import PackEntry
from tiflow.spec.model import Attachment, Blob, Command, Files, Python, TaskSpec, Work


class Hashes:
    def add(self, *parts: bytes, name: str = "") -> Blob:
        return Blob(hashlib.sha256(data := b"".join(parts)).hexdigest(), len(data))


def shipped(files: Files, work: Work = Command(("true",)), **fields: Any) -> TaskSpec:  # noqa: B008
    return ship_files(TaskSpec(work, files=files, **fields), Hashes())


def test_ignored_files_environments_and_keys_stay_here(tmp_path: Path):
    write(tmp_path, {".git/info/exclude": "mine", ".gitignore": "*.log\n/app/build/\n.env\n!\n"})
    sent = {"a.py": "", "sub/.gitignore": "!keep.log\n/here", "sub/keep.log": "", "here": "", "sub/build/a": ""}
    sent |= {".tiflowignore": "*.md\n!wanted.log", "wanted.log": ""}
    left = ["a.log", "sub/b.log", "sub/here", "build/a", ".env", "mine", "a.md", "__pycache__/a.pyc", "v/pyvenv.cfg"]
    left += ["data/e/executor.json", "data/e/lock", "data/m/raft/identity.json", "sub/.git/config"]
    keys = {"ca.key": "-----BEGIN EC PRIVATE KEY-----\n", "token": f"tf_{'a' * 12}_{'b' * 64}\n"}
    write(tmp_path / "app", sent | dict.fromkeys(left, "") | keys)

    assert {one.name for one in working_dir.list_files(f"{tmp_path}/app") if one.kind == packs.FILE} == set(sent)


NAMES = ["a.py", "x.csv", "data/k.py", "data/x.csv", "data/sub/k.py", "src/data/k.py", "src/a.py", "a\nb.csv", "[a]"]
NAMES += ["#a", "!a", "a ", "é.py", "-", "7.py", "sub"]
PATTERNS = ["*", "*/", "*.py", "data/", "data/*", "data/**", "data/k.py", "data/sub/", "/data", "*.csv", "data/**/"]
PATTERNS += ["src", "/*", "**/sub", "data/**/*.py", "sub/", "data/**/*", "**", "**/", "/**/k.py", "*/k.py", "d**a"]
PATTERNS += ["?.py", "??.py", "[a-k].py", "[!a].py", "[a", r"\[a]", "[]-]"]
PATTERNS += [r"\#a", "#a", r"\!a", "a\\", "data[/]k.py", "data//k.py", "/", r"a\ ", "a.py  ", "x.csv\r"]


@pytest.mark.tier(2)
@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_the_files_are_those_that_git_does_not_ignore(tmp_path: Path):
    rng, apps = random.Random(1), [tmp_path / str(number) for number in range(250)]
    for app in apps:
        write(app, dict.fromkeys(NAMES, ""))
        for name, most in ((".gitignore", 4), ("data/.gitignore", 1)):
            lines = rng.sample(PATTERNS, rng.randint(most // 2, most))
            write(app, {name: "\n".join(rng.choice(["", "!"]) + line for line in lines)})
    write(tmp_path, {".gitignore": "*\n!*/\n!*.*\n!/*[0-7]/*"})
    git = ["git", "-C", str(tmp_path), "-c", f"core.excludesFile={os.devnull}"]
    subprocess.run([*git, "init", "-q"], check=True)
    tracked = [f"{app.name}/{name}" for app in apps for name in rng.sample(NAMES, rng.randint(0, 2))]
    subprocess.run([*git, "--literal-pathspecs", "add", "-f", *tracked], check=True)
    listed = os.fsdecode(subprocess.check_output([*git, "ls-files", "-zco", "--exclude-standard"])).split("\0")

    for app in apps:
        sent = {f"{app.name}/{one.name}" for one in working_dir.list_files(str(app)) if one.kind == packs.FILE}
        assert sent == {one for one in listed if one.startswith(f"{app.name}/")}, (app / ".gitignore").read_text()


def test_a_deep_name_is_refused_before_anything_is_made(tmp_path: Path):
    (tmp_path / "pack").write_bytes(packs.encode_index([PackEntry(-1, "directory", "a/" * 20_000 + "a")]))

    with pytest.raises(OSError, match="invalid entry"):
        packs.read_index(f"{tmp_path}/pack")


@pytest.mark.parametrize(("free_mib", "written_mib"), [([13], 0), ([9999, 14, 10], 2)])
def test_a_copy_leaves_the_reserve_free(tmp_path: Path, monkeypatch, free_mib: list[int], written_mib: int):
    (tmp_path / "pack").write_bytes(bytes(4 << 20) + packs.encode_index([PackEntry(-1, "file", "a", 0, 4 << 20)]))
    (tmp_path / "task").mkdir()
    disks = (os.statvfs_result((0, 1 << 20, 0, 0, free, 0, 0, 0, 0, 0)) for free in free_mib)
    monkeypatch.setattr(os, "statvfs", lambda _: next(disks))

    with pytest.raises(OSError, match=r"needs 5 MiB of disk space.*free disk space"):
        unpacking.unpack_for_command([f"{tmp_path}/pack"], 0, f"{tmp_path}/task", 10 << 20)

    assert sum(one.stat().st_size for one in (tmp_path / "task").iterdir()) == written_mib << 20


async def test_an_executor_without_room_for_a_copy_leaves_the_tasks_to_others(tmp_path: Path):
    (tmp_path / "public").mkdir()
    pack = Attachment(Blob("0" * 64, 1 << 60), "pack")
    spec = TaskSpec(Command(("true",)), files=Files("/", "/app", is_sent=True), attachments=(pack,))

    with pytest.raises(NoSpace, match="the copy of working_dir and inputs needs"):
        await TaskFiles(context_in(tmp_path), list).prepare(Assignment(1, "job", 1, spec, 0, 1, 1))


async def test_a_step_counts_on_the_copy_of_another_step_but_not_on_that_of_its_workflow(tmp_path: Path):
    (tmp_path / "public").mkdir()
    pack, files = Attachment(Blob("0" * 64, 1 << 60), "pack"), Files("/", "/app", is_sent=True)

    def assignment(runs_as: str) -> Assignment:
        spec = TaskSpec(Python("a:b", runs_as=runs_as), files=files, attachments=(pack,))
        return Assignment(1, "job", 1, spec, 0, 1, 1, packs=(packs.Pack("pack", 0, 0),))

    in_use = [assignment("workflow")]
    task_files = TaskFiles(context_in(tmp_path), lambda: in_use)
    with pytest.raises(NoSpace):
        await task_files.prepare(assignment("step"))

    in_use.append(assignment("step"))
    assert (await task_files.prepare(assignment("step"))).packs


def test_the_blob_depends_on_content_and_executable_bits_only(tmp_path: Path):
    write(tmp_path / "one", {"a": "1", "d/b": "2"})
    write(tmp_path / "two", {"d/b": "2", "a": "1"})
    os.utime(tmp_path / "two/a", (0, 0))
    for name in ("one", "two"):
        (tmp_path / name / "link").symlink_to(tmp_path / name / "d/b")
    one, two = (Files("/", f"{tmp_path}/{name}") for name in ("one", "two"))

    assert shipped(one).attachments == shipped(two).attachments
    (tmp_path / "two/a").chmod(0o755)
    assert shipped(one).attachments != shipped(two).attachments


def test_the_import_path_never_leads_to_the_original(tmp_path: Path):
    write(tmp_path, {"app/src/a.py": "", "app/jobs/lib/b.py": ""})
    (tmp_path / "alias").symlink_to("app")
    path = (f"{tmp_path}/alias/jobs/lib", str(tmp_path), "/opt/shared")

    task = shipped(Files(f"{tmp_path}/app/jobs", f"{tmp_path}/app"), Python("a:f", path))

    assert (task.files.start, task.work.path) == ("jobs", ("lib", "..", "../src", "/opt/shared"))


def test_links_to_parents_repeat_no_file(tmp_path: Path):
    write(tmp_path, {"files/a.txt": "", ".hidden": ""})
    assert [one.name for one in shared_inputs(Files(str(tmp_path), inputs=("**",)), ".")] == ["files", "files/a.txt"]
    (tmp_path / "files/all").symlink_to("..")
    (tmp_path / "files/itself").symlink_to("itself")

    assert [one.name for one in shared_inputs(Files(str(tmp_path), inputs=("**/*.txt",)), ".")] == ["files/a.txt"]
    assert len(_versions_of([f"{tmp_path}/**/*.txt"])) == 1
    assert len(list(working_dir.walk(str(tmp_path)))) == 5


def test_a_task_needs_only_a_small_part_of_many_inputs(tmp_path: Path):
    write(tmp_path, {"a": "1"})

    task = shipped(Files(str(tmp_path), inputs=("{item}",)), count=6_000, items=items_encode(["a"] * 6_000))

    assert 10 < len(task.attachments) < 100
    assert sum(one.is_for(3_000, 3_001) for one in task.attachments) == 1


def test_errors_name_the_files_and_the_remedy(tmp_path: Path):
    write(tmp_path, {"large/model.bin": "", "linked/a": "", "ignored/.gitignore": "run", "ignored/run": ""})
    os.truncate(tmp_path / "large/model.bin", 1 << 30)
    (tmp_path / "linked/lib").symlink_to("../large")

    with pytest.raises(InvalidArgument, match=r"at most 512 MiB, got 1 GiB.* model.bin \(1 GiB\).*\.gitignore"):
        shipped(Files("/", f"{tmp_path}/large"))
    with pytest.raises(InvalidArgument, match=r"lib: is a link to \.\./large, which is outside"):
        shipped(Files("/", f"{tmp_path}/linked"))
    with pytest.raises(InvalidArgument, match="is not among the files that are sent"):
        shipped(Files("/", f"{tmp_path}/ignored"), Command((f"{tmp_path}/ignored/run",)))
    with pytest.raises(InvalidArgument, match=r'"0\.csv": matches no file'):
        shipped(Files(str(tmp_path), inputs=("{index}.csv",)))
    with pytest.raises(InvalidArgument, match="must be a relative name"):
        shipped(Files(str(tmp_path), inputs=("../a",)))


@pytest.mark.parametrize(
    "entries",
    [
        [PackEntry(-1, "file", "../escaped")],
        [PackEntry(-1, "file", "/escaped")],
        [PackEntry(-1, "link", "up", target=".."), PackEntry(-1, "file", "up/escaped")],
        [PackEntry(-1, "link", "a", target="../escaped"), PackEntry(-1, "file", "a")],
        [PackEntry(-1, "file", "a", 0, 1 << 50)],
        [PackEntry(-1, "file", "a", "0")],
        [PackEntry(-1, "file", "\ud800")],
    ],
)
def test_a_hostile_pack_stays_in_its_directory(tmp_path: Path, entries: list[PackEntry]):
    (tmp_path / "pack").write_bytes(packs.encode_index(entries))
    (tmp_path / "task").mkdir()

    with suppress(OSError):
        unpacking.unpack_for_command([f"{tmp_path}/pack"], 0, f"{tmp_path}/task")

    assert sorted(os.listdir(tmp_path)) == ["pack", "task"]
