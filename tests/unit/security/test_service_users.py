"""Root has only a service's permissions in that service's directories."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tiflow.errors import TiflowError
from tiflow.master.backups.backup_file import BackupReader, read_keys
from tiflow.security.files import write_file
from tiflow.security.service_users import as_user_of, each_as_user_of
from tiflow.security.tokens import read_token

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

TOKEN = f"tf_{'a' * 12}_{'b' * 43}"


@pytest.fixture
def top(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A directory with the data directories `master` and `executor`, and with root's file `private/key`."""
    monkeypatch.setattr("tiflow.security.files.SERVICE_USERS", ("nobody", "daemon"))
    with TemporaryDirectory(dir="/tmp") as scratch:
        top = Path(scratch)
        top.chmod(0o755)
        for name, user in (("master", "nobody"), ("executor", "daemon")):
            (top / name).mkdir(0o700)
            shutil.chown(top / name, user)
        write_file(top / "private/key", TOKEN.encode(), mode=0o640)
        yield top


@pytest.mark.parametrize("way", ["master", "link-of-root"])
@pytest.mark.parametrize("kind", ["symbolic", "hard", "directory"])
def test_root_reads_nothing_through_a_planted_link(top: Path, kind: str, way: str):
    (top / "link-of-root").symlink_to("master")
    planted = top / way / "tls/key"
    if kind == "directory":
        planted.parent.symlink_to(top / "private")
    else:
        planted.parent.mkdir()
        link = os.link if kind == "hard" else os.symlink
        link(top / "private/key", planted)
    (top / "private").chmod(0o755)

    with pytest.raises(TiflowError, match="only as nobody"):
        read_keys(top / way)
    with pytest.raises(TiflowError, match="only as nobody"):
        BackupReader(planted)
    with pytest.raises(TiflowError, match="does not own the file"):
        read_token(str(planted), "admin-token")
    assert (os.geteuid(), os.getegid()) == (0, os.getgid())


def test_a_link_is_refused_after_root_has_copied_it(top: Path):
    (top / "copy").mkdir()
    (top / "copy/tls").symlink_to(top / "private")
    with pytest.raises(TiflowError, match="a link leads out"):
        read_keys(top / "copy")


def test_each_directory_is_used_as_its_own_user(top: Path):
    uids = (os.geteuid() for _ in range(2))
    with as_user_of(top / "master/new"):
        pairs = {(uid, os.geteuid()) for uid in each_as_user_of(top / "executor", uids)}
    assert pairs == {((top / "executor").stat().st_uid, (top / "master").stat().st_uid)}


def test_keys_that_their_user_cannot_reach_are_not_taken_for_missing(top: Path):
    moved = (top / "master").rename(top / "private/master")
    with pytest.raises(TiflowError, match="cannot enter the directories above"):
        read_keys(moved)
