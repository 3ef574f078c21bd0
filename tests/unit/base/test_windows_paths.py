"""The paths of a Windows client. `make test-all ONLY=windows` uses them with a cluster."""

import ntpath
import os
from types import SimpleNamespace

import pytest

from tiflow.base import paths


@pytest.mark.parametrize(
    ("given", "sent"),
    [
        (r"src\app", "/C:/shop/src/app"),
        ("D:/data", "/D:/data"),
        (r"\\server\share\app", "///server/share/app"),
        ("/opt/./app", "/opt/app"),
    ],
)
def test_a_path_of_windows_becomes_an_absolute_path_of_linux(given: str, sent: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(paths, "os", SimpleNamespace(path=ntpath, sep="\\", fspath=os.fspath))
    own = paths.absolute(given, r"C:\shop")

    assert paths.for_executors(own) == paths.for_executors(sent) == sent


def test_paths_of_linux_stay_as_they_are():
    for path in (r"C:\shop", "/C:/shop", r"/a\b"):
        assert paths.for_executors(path) == paths.with_slashes(path) == path
