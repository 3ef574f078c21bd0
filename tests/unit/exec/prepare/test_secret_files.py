"""Links among the files that an executor offers as secrets."""

import contextlib
import os
import socket
import tempfile
from pathlib import Path

import pytest

from tiflow.errors import InvalidArgument
from tiflow.exec.prepare.secret_files import read_files


def read(path: Path, pattern: Path) -> str:
    return read_files({"DB": f"file:{path}"}, "blog", [str(pattern)])["DB"]


@pytest.mark.parametrize("pattern", ["*", "db"])
def test_the_links_in_a_volume_of_kubernetes_are_followed(tmp_path: Path, pattern: str):
    volume = tmp_path / "blog"
    (volume / "..2027_01_04").mkdir(parents=True)
    (volume / "..2027_01_04/db").write_text("own")
    (volume / "..data").symlink_to("..2027_01_04")
    (volume / "db").symlink_to("..data/db")

    assert read(volume / "db", tmp_path / "{project}" / pattern) == "own"


@pytest.mark.skipif(not os.access("/run", os.W_OK), reason="needs root")
def test_a_pattern_can_begin_with_var_run():
    with tempfile.NamedTemporaryFile("w", dir="/var/run") as file:
        print("own", file=file, flush=True)

        assert read(Path(file.name), Path("/var/run/*")) == "own"


@pytest.mark.parametrize("pattern", ["{project}/keys/*", "blog/keys/db"])
@pytest.mark.parametrize("link", ["blog/keys", "blog/keys/db"])
def test_a_link_does_not_reach_the_file_of_another_project(tmp_path: Path, link: str, pattern: str):
    (tmp_path / "shop/keys").mkdir(parents=True)
    (tmp_path / "shop/keys/db").write_text("foreign")
    (tmp_path / link).parent.mkdir(parents=True)
    (tmp_path / link).symlink_to(tmp_path / link.replace("blog", "shop"))

    with pytest.raises(InvalidArgument, match="its real path is not allowed for project blog"):
        read(tmp_path / "blog/keys/db", tmp_path / pattern)


def test_a_refused_file_is_not_opened(tmp_path: Path):
    """A terminal would become the executor's own, and a task could then send it signals."""
    (tmp_path / "blog").mkdir()
    (tmp_path / "blog/db").symlink_to(tmp_path / "socket")
    with socket.socket(socket.AF_UNIX) as sock, contextlib.chdir(tmp_path):
        sock.bind("socket")  # an attempt to open it would raise another error

    with pytest.raises(InvalidArgument, match="its real path is not allowed"):
        read(tmp_path / "blog/db", tmp_path / "{project}/*")
