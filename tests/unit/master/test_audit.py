import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from msgspec.structs import replace

from tiflow.config.security import AuditConfig
from tiflow.master.auth import audit as module
from tiflow.master.auth.audit import AuditLog
from tiflow.master.auth.audit_files import AuditFiles, QueuedLine
from tiflow.security.audit import STOPPED, UNKNOWN, AuditCheck, check_chain, decode_line
from tiflow.security.principal import STRANGER, USER, Principal

OPS = Principal(USER, "ops")
SMALL = AuditConfig(file_bytes_max=4_096, file_backups=2)


def lines_of(directory: Path) -> list[bytes]:
    paths = [*sorted(directory.glob("audit.log.*")), *directory.glob("audit.log")]
    return b"".join(path.read_bytes() for path in paths).splitlines()


@pytest.fixture(scope="module")
def rotated(tmp_path_factory: pytest.TempPathFactory) -> tuple[list[bytes], str]:
    """A log that was rotated, and whose master has lost its power in the middle of lines."""
    directory = tmp_path_factory.mktemp("audit")
    for start in range(10):
        files = AuditFiles(directory, "m1", SMALL)
        for number in range(9):
            files.append(
                [QueuedLine(OPS, "::1", "CancelJob", "OK", f"{start}\n\x1b\ud800" + "x" * 99 * number)], syncs=False
            )
        with (directory / "audit.log").open("ab") as file:
            file.write(b'{"number":7')
    head = restart(directory).head
    assert len(list(directory.iterdir())) == 3
    return lines_of(directory), head


def test_the_chain_continues_over_rotations_and_restarts(rotated: tuple[list[bytes], str]):
    assert not check_chain("m1", *rotated).problems
    whole = (decode_line(line) for line in rotated[0] if b"\0" not in line)
    assert all(len(line.object) <= 256 and line.object.isprintable() for line in whole)


@given(st.data())
def test_any_removal_change_or_insertion_is_found(rotated: tuple[list[bytes], str], data: st.DataObject):
    lines, head = list(rotated[0]), rotated[1]
    at = data.draw(st.integers(0, len(lines) - 1))
    edits = ([], [lines[at]] * 2, [lines[at].replace(b'"OK"', b'"NO"')], [b"?"])
    lines[at : at + data.draw(st.integers(1, len(lines)))] = data.draw(st.sampled_from(edits))
    assume(lines != rotated[0])  # a damaged line has no outcome that could be changed

    assert check_chain("m1", lines, head).problems


ENTRY = QueuedLine(OPS, "::1", "CancelJob", "OK")


def restart(directory: Path, config: AuditConfig = SMALL) -> AuditCheck:
    files = AuditFiles(directory, "m1", config)
    files.append([ENTRY], syncs=False)
    return check_chain("m1", lines_of(directory), files.head)


def zeroed(data: bytes, start: int, stop: int) -> bytes:
    return data[:start] + bytes(stop - start) + data[stop:]


POWER_CUTS: dict[str, Callable[[bytes], bytes]] = {
    "zeros after the end": lambda data: data + bytes(300),
    "only zeros": lambda data: bytes(len(data)),
    "zeros within a line": lambda data: zeroed(data, 900, len(data)),
    "torn line": lambda data: data[:-30],
    "lost newline": lambda data: data[:-1],
    "lost sector": lambda data: zeroed(data, 1_024, 1_536)[:-30],
}


@pytest.mark.parametrize("cut", POWER_CUTS)
def test_a_power_cut_is_noted_and_hides_no_tampering(tmp_path: Path, cut: str):
    path, config = tmp_path / "audit.log", AuditConfig()
    AuditFiles(tmp_path, "m1", config).append([ENTRY] * 9, syncs=False)
    path.write_bytes(damaged := POWER_CUTS[cut](path.read_bytes()))
    AuditFiles(tmp_path, "m1", config)  # this start loses its power, too
    path.write_bytes(path.read_bytes() + b'{"num')

    restart(tmp_path, config)
    check = restart(tmp_path, config)

    assert (check.problems, check.power_cuts) == ((), 1)
    assert path.read_bytes().startswith(damaged)
    lines = lines_of(tmp_path)
    for at in range(len(lines)):
        assert check_chain("m1", [*lines[:at], b"\0", *lines[at + 1 :]], check.head).problems
        assert check_chain("m1", lines[:at] + lines[at + 1 :], check.head).problems


def test_a_second_power_cut_may_tear_the_note_of_the_first(tmp_path: Path):
    path, config = tmp_path / "audit.log", AuditConfig()
    AuditFiles(tmp_path, "m1", config).append([ENTRY] * 3, syncs=False)
    path.write_bytes(path.read_bytes()[:-30])
    restart(tmp_path, config)
    data = path.read_bytes()
    path.write_bytes(data[: data.index(b"AuditRecovered") + 30])

    check = restart(tmp_path, config)

    assert (check.problems, check.power_cuts) == ((), 1)


@pytest.mark.parametrize(
    ("stop", "last"),
    [(1_500, ENTRY), (1_536, replace(ENTRY, method=STOPPED)), (1_536, replace(ENTRY, at_ms=60_000))],
    ids=["within a sector", "before a clean stop", "before lines that were synced"],
)
def test_zeros_that_no_power_cut_explains_are_reported(tmp_path: Path, stop: int, last: QueuedLine):
    path = tmp_path / "audit.log"
    AuditFiles(tmp_path, "m1", AuditConfig()).append([*[ENTRY] * 9, last], syncs=False)
    path.write_bytes(zeroed(path.read_bytes(), 1_024, stop))

    assert "cannot be decoded" in str(restart(tmp_path, AuditConfig()).problems)


@pytest.mark.parametrize("step", ["rename", "unlink"])
def test_a_power_cut_during_a_rotation_is_no_tampering(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str):
    files = AuditFiles(tmp_path, "m1", SMALL)
    for _ in range(3):
        files.append([ENTRY] * 20, syncs=False)
    with monkeypatch.context() as patch:
        patch.setattr(Path, step, Mock(side_effect=SystemExit))
        with pytest.raises(SystemExit):
            files.append([ENTRY] * 20, syncs=False)
    with (tmp_path / "audit.log").open("ab") as file:
        file.write(bytes(100))

    for _ in range(70):  # until the damage is rotated away
        assert not restart(tmp_path).problems
    min(tmp_path.glob("audit.log.*")).unlink()
    assert "lines were removed" in str(restart(tmp_path).problems)


@pytest.mark.parametrize("rest", [b"", b'{"num'])
def test_an_append_only_log_continues(tmp_path: Path, rest: bytes):
    entry, path = QueuedLine(OPS, "::1", "CancelJob", "OK"), tmp_path / "audit.log"
    AuditFiles(tmp_path, "m1", AuditConfig()).append([entry], syncs=False)
    path.write_bytes(path.read_bytes() + rest)
    if not shutil.which("chattr") or subprocess.run(["chattr", "+a", path], check=False).returncode:
        pytest.skip("needs root, and a file system with attributes")
    try:
        check = restart(tmp_path)
    finally:
        subprocess.run(["chattr", "-a", path], check=True)

    assert not check.problems
    assert decode_line(lines_of(tmp_path)[-1]).number == 2 + bool(rest)


async def read(audit: AuditLog) -> list[bytes]:
    return b"".join([part.data async for part in audit.read(0)]).splitlines()


async def test_a_flood_of_refusals_is_counted(tmp_path: Path):
    audit = AuditLog("m1", AuditFiles(tmp_path, "m1", AuditConfig()), lambda: (1, 2))
    for number in range(30_000):
        audit.record(STRANGER, f"10.0.0.{number % 2 * (number % 251)}", "GetJob", "UNAUTHENTICATED", str(number))
    for number in range(300):
        audit.record(OPS, "::1", "PauseJob", "NOT_FOUND", str(number))
    audit.record(OPS, "::1", "DeleteJob", UNKNOWN, "job")

    lines = list(map(decode_line, await read(audit)))

    assert sum(line.count for line in lines) == 30_301
    assert len(lines) < 2_400
    own = {(line.method, line.object) for line in lines if line.principal == "ops"}
    assert {("PauseJob", "*"), ("DeleteJob", "job")} <= own


async def test_lines_wait_for_a_full_disk_and_a_loss_is_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "QUEUE_MAX", 3)
    monkeypatch.setattr(module, "RETRY_S", 0)
    files = AuditFiles(tmp_path, "m1", AuditConfig())
    audit = AuditLog("m1", files, lambda: (1, 2))
    (tmp_path / "audit.log").symlink_to("/dev/full")
    for number in range(5):
        audit.record(OPS, "::1", "DeleteJob", "OK", str(number))
        await audit._write(syncs=False)
    (tmp_path / "audit.log").unlink()
    await read(audit)

    assert check_chain("m1", await read(audit), files.head).problems == (
        "2 lines before number 4 could not be written",
    )
