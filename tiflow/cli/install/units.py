"""Installs the systemd units in systemd's directory for local packages, so that /etc is left to the operator."""

from pathlib import Path

from tiflow.cli.install.host import Host
from tiflow.security.files import write_file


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
        return self.copy.exists() and _settings(self.copy.read_text()) == _settings(self._text)


def _settings(text: str) -> list[str]:
    return [line for line in text.splitlines() if not line.startswith("#")]
