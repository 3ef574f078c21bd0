"""The machine: where things are, and the programs that change it. Tests replace this class's queries."""

import os
import pwd
import re
import shlex
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from tiflow.errors import FailedPrecondition
from tiflow.raft.storage.identity import Identity, read_identity
from tiflow.security.files import SERVICE_USERS
from tiflow.security.service_users import as_user_of

MASTER, EXECUTOR, TASK_USER = SERVICE_USERS  #: each also names a group, and the first two name their services
SHUTDOWN = "tiflow-shutdown"  #: the unit that makes a machine stop its executor before its other services
MASTER_PORT, EXECUTOR_PORT, RAFT_PORT, HTTP_PORT = 10240, 10241, 10242, 10250
PROGRAM = "/opt/tiflow/current/bin/tiflow"
BACKUPS = "/var/backups/tiflow"
LOG_LINES = 5
PROBE_S = 5.0


class Host:
    """The paths must match the systemd units."""

    def __init__(self, root: Path = Path("/")) -> None:
        self.root = root
        self.link = root / "usr/local/bin/tiflow"
        self.master_settings = root / "etc/tiflow/master.toml"
        self.master_variables = root / "etc/tiflow/master.env"
        self.executor_settings = root / "etc/tiflow/executor.toml"
        self.join_token = root / "etc/tiflow/executor-token"
        self.master_data = root / "var/lib/tiflow/master"
        self.admin_token = self.master_data / "admin-token"
        self.executor_data = root / "var/lib/tiflow/executor"
        self.executor_certificate = self.executor_data / "tls/executor.pem"
        self.move = root / "var/lib/tiflow/move"  #: exists only while a single master is being converted
        self.port_rules = root / f"usr/local/lib/systemd/system/{EXECUTOR}.service.d/master-ports.conf"
        self.task_home = root / "var/lib" / TASK_USER
        self.mail_aliases = root / "etc/aliases"
        self.backups = root / BACKUPS.lstrip("/")
        # The operator copies these files with scp, which rarely logs in as root if the operator uses sudo.
        self.operator = pwd.getpwuid(int(os.environ.get("SUDO_UID") or os.getuid()))
        home = root / self.operator.pw_dir.lstrip("/")
        self.saved_keys = home / "tiflow-keys"
        self.join_file = home / "tiflow-join.tar"

    def run(self, *argv: str | Path, **options: Any) -> str:
        """Run a program, and return its stdout. Raises FailedPrecondition with its output."""
        words = [str(word) for word in argv]
        done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, **options)
        if done.returncode != 0:
            error = FailedPrecondition(f"`{shlex.join(words)}` has failed:")
            error.add_note((done.stdout + done.stderr).strip())
            raise error
        return str(done.stdout).strip()

    def tiflow(self, *argv: str | Path, **options: Any) -> str:
        return self.run(sys.executable, "-P", "-m", "tiflow", *argv, **options)

    def give_to_operator(self, path: Path) -> None:
        self.run("chown", "--recursive", "--no-dereference", f"{self.operator.pw_name}:", path)

    def master_identity(self) -> Identity | None:
        with as_user_of(self.master_data):
            return read_identity(self.master_data / "raft")

    def read_executor_certificate(self) -> bytes | None:
        with as_user_of(self.executor_data), suppress(FileNotFoundError):
            return self.executor_certificate.read_bytes()
        return None

    def current_log(self, service: str) -> str:
        """Return the end of what a service has logged since its last start."""
        invocation = self.property(service, "InvocationID")
        if not invocation:
            return ""
        return self.run("journalctl", "--output=cat", "--lines=10000", f"_SYSTEMD_INVOCATION_ID={invocation}")

    def has_user(self, name: str) -> bool:
        try:
            pwd.getpwnam(name)
        except KeyError:
            return False
        return True

    def property(self, service: str, name: str) -> str:
        return self.run("systemctl", "show", "--value", f"--property={name}", service)

    def is_enabled(self, service: str) -> bool:
        return self.property(service, "UnitFileState") == "enabled"

    def is_active(self, service: str) -> bool:
        return self.property(service, "ActiveState") == "active"

    def runs_this_version(self, service: str) -> bool:
        with suppress(OSError):
            command = Path("/proc", self.property(service, "MainPID"), "cmdline").read_bytes()
            return os.fsencode(f"{sys.prefix}/bin/") in command
        return False

    def command_line(self, service: str) -> str:
        """Return the command line of a service's unit, with its overrides and variables. Quoting is lost."""
        assignments = shlex.split(self.property(service, "Environment"))
        for file in re.findall(r"(?m)^/\S+", self.property(service, "EnvironmentFiles")):
            with suppress(OSError), as_user_of(file):
                assignments += Path(file).read_text(errors="replace").splitlines()
        variables = {name: value.strip("'\" ") for name, _, value in (one.partition("=") for one in assignments)}
        command = self.property(service, "ExecStart").partition("argv[]=")[2].partition(" ; ")[0]
        return re.sub(r"\$\{?(\w+)}?", lambda found: variables.get(found[1], ""), command)

    def failure(self, service: str, problem: str) -> FailedPrecondition:
        """Return an error that shows the service's latest warnings and errors."""
        log = self.run("journalctl", f"--unit={service}", "--lines=100", "--output=cat").splitlines()
        notable = [line for line in log if line.split()[1:2] != ["info"]]
        error = FailedPrecondition(f"{problem}. Fix this, and repeat the command. `journalctl -u {service}` says:")
        error.add_note("\n".join(notable[-LOG_LINES:]))
        return error

    def default_address(self) -> str:
        """Return the address from which this machine reaches other networks; "" without a default route."""
        # These addresses are reserved for documentation, and connecting a UDP socket sends nothing.
        for family, outside in ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1")):
            with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect((outside, 9))
                return str(probe.getsockname()[0])
        return ""

    def can_listen(self, host: str, port: int = 0) -> bool:
        """Whether the host name or address belongs to this machine, and the port is free."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            socket.create_server((host, port), family=family).close()
        except OSError:
            return False
        return True

    def is_reached_at(self, host: str, port: int) -> bool:
        """Whether a connection to the host arrives at this machine's free port, possibly through NAT."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            with socket.create_server(("", port), family=family) as server:
                server.settimeout(PROBE_S)
                with socket.create_connection((host, port), PROBE_S):
                    server.accept()[0].close()
        except OSError:
            return False
        return True
