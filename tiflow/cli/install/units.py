"""Installs the systemd units in systemd's directory for local packages, so that /etc is left to the operator."""

import hashlib
from pathlib import Path

from tiflow.cli.install.host import Host
from tiflow.security.files import write_file

#: The documentation of 0.1 and 0.2 had operators copy the units to /etc. These are the `_digest`s of those units.
_RELEASED = {"85d57845d2091d7d", "9cda32289b87e30a", "ed1a90d3906af503"}


class Unit:
    def __init__(self, host: Host, source_dir: Path, service: str) -> None:
        name = f"{service}.service"
        self.service = service
        self._text = (source_dir / name).read_text()
        self._path = host.root / "usr/local/lib/systemd/system" / name
        self.copy = host.root / "etc/systemd/system" / name  #: overrides the installed unit, if it exists

    def is_current(self) -> bool:
        return self._path.exists() and self._path.read_text() == self._text and not self._has_unedited_copy()

    def has_edited_copy(self) -> bool:
        return self.copy.exists() and not self._has_unedited_copy()

    def install(self) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        write_file(self._path, self._text.encode(), mode=0o644)
        if self._has_unedited_copy():
            self.copy.unlink()

    def _has_unedited_copy(self) -> bool:
        return self.copy.exists() and _digest(self.copy.read_text()) in {*_RELEASED, _digest(self._text)}


def _digest(text: str) -> str:
    lines = [line for line in text.splitlines() if not line.startswith("#")]
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()[:16]
