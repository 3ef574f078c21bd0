"""The names of callers that have no identity."""

import getpass
import os
import socket

import pytest

from tiflow.rpc.metadata import own_name, printable
from tiflow.rpc.server import host_of


@pytest.mark.parametrize(
    ("sent", "name"),
    [
        (b"ada@laptop", "ada@laptop"),
        (b" \x1b\0\n", ""),
        ("a\x1b[2J\nd\u202e\u00a0ä".encode(), "a[2Jdä"),
        (b"\xff" + b"x" * 5_000, "\ufffd" + "x" * 127),
    ],
)
def test_a_name_is_short_and_printable(sent: bytes, name: str) -> None:
    assert printable(sent) == name


def test_the_host_of_a_peer_has_no_port() -> None:
    assert [host_of("ipv4:10.1.2.3:40000"), host_of("ipv6:%5B::1%5D:40000")] == ["10.1.2.3", "::1"]


def test_a_user_without_a_name_is_identified_by_its_uid(monkeypatch: pytest.MonkeyPatch) -> None:
    def getuser() -> str:
        raise OSError("no username set in the environment")

    monkeypatch.setattr(getpass, "getuser", getuser)

    assert own_name() == f"{os.getuid()}@{socket.gethostname()}"


def test_an_invalid_user_name_in_the_environment_does_not_prevent_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOGNAME", os.fsdecode(b"a\xff\n" + b"b" * 50_000))

    assert own_name().encode() == b"a" + b"b" * 127
