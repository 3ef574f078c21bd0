"""Installs the systemd units in systemd's directory for local packages, so that /etc is left to the operator."""

from pathlib import Path

from tiflow.base.addresses import address_port
from tiflow.cli.install import settings
from tiflow.cli.install.host import RAFT_PORT, Host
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


def _port_rules(host: Host) -> str:
    """Return the addition to the executor's unit that keeps tasks off the ports of a restarting master.

    The rules apply to the executor too, so they cannot cover its own ports."""
    master, executor = settings.read_master(host), settings.read_executor(host)
    ports = {address_port(one) for one in (master.addr, master.http_addr, master.http.metrics_addr) if one}
    ports.add(master.raft.port or RAFT_PORT)  # a single master gets this port when it grows
    ports -= {0, *(address_port(one) for one in (executor.addr, executor.http_addr) if one)}
    rules = "".join(f"SocketBindDeny=tcp:{port}\n" for port in sorted(ports))
    return f"# install.sh writes this file from master.toml.\n[Service]\n{rules}"


def has_port_rules(host: Host) -> bool:
    files = (host.port_rules, host.master_settings, host.executor_settings)
    return all(map(Path.exists, files)) and host.port_rules.read_text() == _port_rules(host)


def install_port_rules(host: Host) -> None:
    host.port_rules.parent.mkdir(exist_ok=True)
    write_file(host.port_rules, _port_rules(host).encode(), mode=0o644)
    host.run("systemctl", "daemon-reload")


def _settings(text: str) -> list[str]:
    return [line for line in text.splitlines() if not line.startswith("#")]
