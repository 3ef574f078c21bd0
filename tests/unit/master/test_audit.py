import shutil
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiflow.config.security import AuditConfig
from tiflow.master.auth import audit as module
from tiflow.master.auth.audit import AuditLog
from tiflow.master.auth.audit_files import AuditFiles, QueuedLine
from tiflow.security.audit import UNKNOWN, check_chain, decode_line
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
    head = AuditFiles(directory, "m1", SMALL).head
    assert len(list(directory.iterdir())) == 3
    return lines_of(directory), head


def test_the_chain_continues_over_rotations_and_restarts(rotated: tuple[list[bytes], str]):
    assert not check_chain("m1", *rotated).problems
    assert all(len(text := decode_line(line).object) <= 256 and text.isprintable() for line in rotated[0])


@given(st.data())
def test_any_removal_change_or_insertion_is_found(rotated: tuple[list[bytes], str], data: st.DataObject):
    lines, head = list(rotated[0]), rotated[1]
    at = data.draw(st.integers(0, len(lines) - 1))
    edits = ([], [lines[at]] * 2, [lines[at].replace(b'"OK"', b'"NO"')], [b"?"])
    lines[at : at + data.draw(st.integers(1, len(lines)))] = data.draw(st.sampled_from(edits))

    assert check_chain("m1", lines, head).problems


@pytest.mark.parametrize("intact_bytes", [0, 20, 900])
def test_zeros_stay_in_the_log_and_are_reported(tmp_path: Path, intact_bytes: int):
    entry, path = QueuedLine(OPS, "::1", "CancelJob", "OK"), tmp_path / "audit.log"
    AuditFiles(tmp_path, "m1", AuditConfig()).append([entry] * 500, syncs=False)
    path.write_bytes(damaged := path.read_bytes()[:intact_bytes].ljust(path.stat().st_size, b"\0"))

    files = AuditFiles(tmp_path, "m1", AuditConfig())
    files.append([entry], syncs=False)

    assert path.read_bytes().startswith(damaged)
    assert "cannot be decoded" in str(check_chain("m1", lines_of(tmp_path), files.head).problems)
    assert decode_line(lines_of(tmp_path)[-1]).method == "CancelJob"


@pytest.mark.parametrize("rest", [b"", b'{"num'])
def test_an_append_only_log_continues(tmp_path: Path, rest: bytes):
    entry, path = QueuedLine(OPS, "::1", "CancelJob", "OK"), tmp_path / "audit.log"
    AuditFiles(tmp_path, "m1", AuditConfig()).append([entry], syncs=False)
    path.write_bytes(path.read_bytes() + rest)
    if not shutil.which("chattr") or subprocess.run(["chattr", "+a", path], check=False).returncode:
        pytest.skip("needs root, and a file system with attributes")
    try:
        AuditFiles(tmp_path, "m1", AuditConfig()).append([entry], syncs=False)
    finally:
        subprocess.run(["chattr", "-a", path], check=True)

    assert decode_line(lines_of(tmp_path)[-1]).number == 2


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
