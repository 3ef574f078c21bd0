"""Which files a client sends, and what an executor makes of them."""

import hashlib
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from tiflow.client import working_dir
from tiflow.client.sent_files import ship_files
from tiflow.errors import InvalidArgument
from tiflow.exec import unpacking
from tiflow.spec import packs
from tiflow.spec.items import items_encode
from tiflow.spec.model import Blob, Command, Files, GroupSpec, Python, Work
from tiflow.spec.packs import Entry


class Hashes:
    is_available = True

    def add(self, *parts: bytes, name: str = "") -> Blob:
        return Blob(hashlib.sha256(data := b"".join(parts)).hexdigest(), len(data))


def write(top: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)


def shipped(files: Files, work: Work = Command(("true",)), **fields: Any) -> GroupSpec:  # noqa: B008
    return ship_files(GroupSpec("main", work, files=files, **fields), Hashes())


def test_ignored_files_environments_and_keys_stay_here(tmp_path: Path):
    write(tmp_path, {".git/info/exclude": "mine", ".gitignore": "*.log\n/app/build/\n.env\n!\n"})
    sent = {"a.py": "", "sub/.gitignore": "!keep.log\n/here", "sub/keep.log": "", "here": "", "sub/build/a": ""}
    sent |= {".tiflowignore": "*.md\n!wanted.log", "wanted.log": ""}
    left = ["a.log", "sub/b.log", "sub/here", "build/a", ".env", "mine", "a.md", "__pycache__/a.pyc", "v/pyvenv.cfg"]
    left += ["data/e/executor.json", "data/e/lock", "data/m/raft/identity.json", "sub/.git/config"]
    keys = {"ca.key": "-----BEGIN EC PRIVATE KEY-----\n", "token": f"tf_{'a' * 12}_{'b' * 64}\n"}
    write(tmp_path / "app", sent | dict.fromkeys(left, "") | keys)

    assert {one.name for one in working_dir.list_files(f"{tmp_path}/app") if one.kind == packs.FILE} == set(sent)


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

    group = shipped(Files(f"{tmp_path}/app/jobs", f"{tmp_path}/app"), Python("a:f", path))

    assert (group.files.start, group.work.path) == ("jobs", ("lib", "..", "../src", "/opt/shared"))


def test_a_task_needs_only_a_small_part_of_many_inputs(tmp_path: Path):
    write(tmp_path, {"a": "1"})

    group = shipped(Files(str(tmp_path), inputs=("{item}",)), count=6_000, items=items_encode(["a"] * 6_000))

    assert 10 < len(group.attachments) < 100
    assert sum(one.is_for(3_000, 3_001) for one in group.attachments) == 1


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
        [Entry(-1, "file", "../escaped")],
        [Entry(-1, "file", "/escaped")],
        [Entry(-1, "link", "up", target=".."), Entry(-1, "file", "up/escaped")],
        [Entry(-1, "link", "a", target="../escaped"), Entry(-1, "file", "a")],
        [Entry(-1, "file", "a", 0, 1 << 50)],
        [Entry(-1, "file", "a", "0")],
    ],
)
def test_a_hostile_pack_stays_in_its_directory(tmp_path: Path, entries: list[Entry]):
    (tmp_path / "pack").write_bytes(packs.encode_index(entries))
    (tmp_path / "task").mkdir()

    with suppress(OSError):
        unpacking.unpack_for_command([f"{tmp_path}/pack"], 0, f"{tmp_path}/task")

    assert sorted(os.listdir(tmp_path)) == ["pack", "task"]
