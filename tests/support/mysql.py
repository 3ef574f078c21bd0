"""A private MariaDB or MySQL server in its own directory. It never uses a database of the machine.

TIFLOW_TEST_MYSQL: path of a root file system (scripts/mysql-server.sh) or a conda environment with a real MySQL;
empty: the local MariaDB.
"""

import atexit
import getpass
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pymysql
import pytest

from tests.support.ports import free_port

MYSQL_ROOT = os.environ.get("TIFLOW_TEST_MYSQL", "")
START_S = 60.0
#: options of MySQL for a small data directory that is created quickly
SMALL = ("--innodb-redo-log-capacity=8M", "--innodb-flush-method=nosync")
USER, PASSWORD = "tiflow", "a:secret@word"  # the password must be escaped in URLs, and must not appear in logs


def require_server() -> None:
    """Skip the test if this machine has no server. With CI=true the test fails instead."""
    missing = [name for name in ("mariadbd", "mariadb-install-db") if _program(name) is None]
    if MYSQL_ROOT or not missing:
        return
    text = f"{' and '.join(missing)} not found: apt-get install mariadb-server-core"
    if os.environ.get("CI") == "true":
        pytest.fail(text, pytrace=False)
    pytest.skip(text)


def new_server(*options: str, redo_mb: int = 32, directory: Path | None = None, sync: bool = False) -> "Server":
    """Return a server that has not been started.

    Args:
        options: command line options of the server, for example --max-connections=10.
        redo_mb: size of the redo log.
        directory: an empty directory, which is not removed; None: a temporary one.
        sync: whether data must survive a crash of the machine, and not only of the server.
    """
    options = options if sync else (*options, "--innodb-flush-method=nosync", "--sync-binlog=0")
    if MYSQL_ROOT:
        return MySql(Path(MYSQL_ROOT), f"--innodb-redo-log-capacity={redo_mb}M", *options, directory=directory)
    return MariaDb(f"--innodb-log-file-size={redo_mb}M", *options, directory=directory)


class Server:
    """A server that can be stopped or killed and started again, with the same data and port."""

    def __init__(self, *options: str, directory: Path | None) -> None:
        self._options = options
        # a short path, because the path of a socket has at most 107 bytes
        self.directory = directory or Path(tempfile.mkdtemp(prefix="tiflow-mysql-"))
        self._own_directory = directory is None
        self.port = free_port()
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        assert self._process is None, "already started"
        if fresh := not self._data.exists():
            shutil.copytree(_template(self), self._data)
        self._launch()
        if fresh:
            self.execute(f"CREATE USER '{USER}'@'%' IDENTIFIED BY '{PASSWORD}'")
            self.execute(f"GRANT ALL ON *.* TO '{USER}'@'%'")

    def _launch(self) -> None:
        command = [
            *self._server(self._data),
            f"--socket={self.socket_path}",
            f"--pid-file={self.directory / 'pid'}",
            f"--port={self.port}",
            "--bind-address=127.0.0.1",
            f"--log-error={self._log}",
            "--innodb-buffer-pool-size=32M",
            "--performance-schema=OFF",
            *self._options,
        ]
        with (self.directory / "out.log").open("ab") as out:
            self._process = subprocess.Popen(command, stdout=out, stderr=out, start_new_session=True)
        self._wait_until_ready()

    def stop(self) -> None:
        """Stop the server with SIGTERM."""
        self._end(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the server with SIGKILL, like a crash."""
        self._end(signal.SIGKILL)

    def pause(self) -> None:
        """Send SIGSTOP: connections stay open, but the server does not answer."""
        assert self._process is not None, "not started"
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        assert self._process is not None, "not started"
        self._process.send_signal(signal.SIGCONT)

    def revive(self) -> None:
        """Start the server again if it has exited."""
        assert self._process is not None, "not started"
        if self._process.poll() is not None:
            self._process = None
            self.start()

    def restart(self) -> None:
        self.kill()
        self.start()

    @property
    def running(self) -> bool:
        return self._process is not None

    def remove(self) -> None:
        if self._process is not None:
            self.kill()
        if self._own_directory:
            shutil.rmtree(self.directory, ignore_errors=True)

    def create_database(self, name: str) -> str:
        """Create an empty database. Return its SQLAlchemy URL."""
        self.execute(f"CREATE DATABASE `{name}`")
        return f"mysql+pymysql://{USER}:{quote(PASSWORD)}@127.0.0.1:{self.port}/{name}"

    def execute(self, statement: str) -> tuple[tuple[Any, ...], ...]:
        """Execute a statement as root over the Unix socket. Return its rows."""
        with (
            pymysql.connect(user="root", unix_socket=str(self.socket_path), autocommit=True) as connection,
            connection.cursor() as cursor,
        ):
            cursor.execute(statement)
            return cursor.fetchall()

    @property
    def socket_path(self) -> Path:
        return self.directory / "s.sock"

    @property
    def _data(self) -> Path:
        return self.directory / "data"

    @property
    def _log(self) -> Path:
        return self.directory / "error.log"

    def _install(self, data: Path) -> Sequence[str]:
        """Return the command that creates a data directory in which root has no password."""
        raise NotImplementedError

    def _server(self, data: Path) -> Sequence[str]:
        """Return the first words of the server's command line."""
        raise NotImplementedError

    def _run(self, command: Sequence[str]) -> None:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stdout}\n{done.stderr}"

    def _wait_until_ready(self) -> None:
        assert self._process is not None
        deadline = time.monotonic() + START_S
        while True:
            try:
                socket.create_connection(("127.0.0.1", self.port), timeout=1).close()
                with socket.socket(socket.AF_UNIX) as local:  # MySQL opens it after the port
                    local.connect(str(self.socket_path))
                return
            except OSError as error:
                if self._process.poll() is None and time.monotonic() < deadline:
                    time.sleep(0.02)
                    continue
                log = self._log.read_text(errors="replace") if self._log.exists() else ""
                self.kill()
                raise AssertionError(f"the server did not start ({error}):\n{log[-3000:]}") from error

    def _end(self, how: signal.Signals) -> None:
        assert self._process is not None, "not started"
        self._process.send_signal(how)
        self._process.wait(START_S)
        self._process = None


class MariaDb(Server):
    """The MariaDB that is installed on this machine."""

    def _install(self, data: Path) -> Sequence[str]:
        return [
            *self._command("mariadb-install-db", data),
            "--auth-root-authentication-method=normal",
            "--skip-test-db",
        ]

    def _server(self, data: Path) -> Sequence[str]:
        return self._command("mariadbd", data)

    def _command(self, program: str, data: Path) -> list[str]:
        path = _program(program)
        assert path is not None, program
        # mariadbd refuses to run as root without --user.
        # A server that starts deletes the temporary tables in its tmpdir, also those of other servers.
        return [path, "--no-defaults", f"--datadir={data}", f"--tmpdir={data.parent}", f"--user={getpass.getuser()}"]


class MySql(Server):
    """A MySQL in a conda environment, or in the root file system of another distribution with its own libraries."""

    def __init__(self, root: Path, *options: str, directory: Path | None) -> None:
        super().__init__(*options, directory=directory)
        self._root = root

    def _launch(self) -> None:
        # it names a process that may have been killed, and another process may have that PID now
        self.socket_path.with_suffix(".sock.lock").unlink(missing_ok=True)
        super()._launch()

    def _install(self, data: Path) -> Sequence[str]:
        return [*self._server(data), "--initialize-insecure", *SMALL]

    def _server(self, data: Path) -> Sequence[str]:
        return [
            *command_in(self._root, "sbin/mysqld"),
            "--no-defaults",
            f"--basedir={_prefix(self._root)}",
            f"--datadir={data}",
            f"--user={getpass.getuser()}",
            "--mysqlx=OFF",
            "--secure-file-priv=NULL",
        ]


def command_in(root: Path, program: str) -> list[str]:
    """Return the command that runs a program below /usr of another root file system, or in a conda environment."""
    usr = _prefix(root)
    if usr == root:
        return [str(root / "bin" / Path(program).name)]
    (loader,) = (usr / "lib64").glob("ld-linux-*.so.2")
    (libraries,) = (usr / "lib").glob("*-linux-gnu")
    return [str(loader), "--library-path", str(libraries), str(usr / program)]


def _prefix(root: Path) -> Path:
    return root if (root / "conda-meta").exists() else root / "usr"


_templates: dict[type[Server], Path] = {}


def _template(server: Server) -> Path:
    """Return an unused data directory for servers of this kind: to copy it is faster than to create another one."""
    kind = type(server)
    if kind not in _templates:
        directory = Path(tempfile.mkdtemp(prefix="tiflow-mysql-template-"))
        atexit.register(shutil.rmtree, directory, ignore_errors=True)
        server._run(server._install(directory / "data"))
        _templates[kind] = directory / "data"
    return _templates[kind]


def _program(name: str) -> str | None:
    # Debian installs servers in /usr/sbin, which may not be in PATH.
    return shutil.which(name, path=os.environ.get("PATH", "") + ":/usr/sbin:/usr/local/sbin")
