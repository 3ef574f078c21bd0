"""A cluster of real processes on this machine.

    with Cluster(masters=3, executors=2) as cluster:
        job = start_command(cluster.client(), ["true"], count=10)
        cluster.kill(cluster.wait_leader())
        cluster.wait_leader()

No method waits for a fixed time. Each waits for a condition, and fails with the logs if it does not become true in
time. These limits only bound hangs. They are multiplied by TIFLOW_TEST_SLOWDOWN, which is 2 by default.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, ClassVar, Self, TypeVar
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener
from uuid import uuid4

import grpc

import tiflow
from tests.support import forked, imports, production
from tests.support.leftovers import remove_cgroup
from tests.support.network import Network
from tests.support.ports import free_port, free_ports
from tiflow.exec.linux.trees import remove_tree
from tiflow.rpc.api import codec
from tiflow.rpc.api.cluster import RaftStatus
from tiflow.rpc.api.executors import ListExecutors
from tiflow.rpc.api.overview import GetOverview
from tiflow.rpc.api.request import Request as ApiRequest
from tiflow.rpc.options import DEV_CLUSTER
from tiflow.security import certificates
from tiflow.security.local_key import LocalKey
from tiflow.security.principal import Principal
from tiflow.security.tls import Tls, open_channel
from tiflow.views.health import can_vote
from tiflow.views.overview import Overview
from tiflow.views.records import ExecutorInfo, MasterInfo

REPOSITORY = Path(__file__).resolve().parents[2]
SLOWDOWN = float(os.environ.get("TIFLOW_TEST_SLOWDOWN", "2"))
#: benchmarks do not fork executors and commands, because they measure their memory and the time of their start
IN_TEST = "PYTEST_VERSION" in os.environ

LOG_LINES = 30  #: number of lines per log that are shown on failure
ASK_S = 0.5  #: time limit for an answer; a paused master never answers
STOP_S = 20.0  #: time limit for a process to end after SIGTERM; covers the default `drain-timeout` and `grace`
RUN = "import sys; from tiflow.cli.main import main; sys.exit(main(sys.argv[1:]))"
#: A patch normally runs after the imports, like `monkeypatch`. One that contains this line runs before them, which
#: costs a second of CPU time. It is for constants that other modules import by name, and for another release.
EARLY = "# before the imports\n"
TOKEN = "TIFLOW_TEST_CLUSTER"  #: environment variable that identifies the processes of a cluster

T = TypeVar("T")
Config = Mapping[str, Any]  #: content of a TOML file: keys, and tables of keys


def leader_overview(client: tiflow.Client) -> Overview:
    """Return the overview of the leader. Unlike `admin.overview`, this waits for a leader."""
    return client.services.masters.call(GetOverview())


def fetch(request: Request, timeout_s: float) -> bytes:
    """Return the body of the answer. An HTTPError is closed first, because Python warns of an open one."""
    try:
        with build_opener(ProxyHandler({})).open(request, timeout=timeout_s) as response:
            return response.read()
    except HTTPError as error:
        error.close()
        raise


def eventually(
    fn: Callable[[], T],
    within_s: float = 20.0,
    every_s: float = 0.05,
    retry: tuple[type[Exception], ...] = (AssertionError,),
) -> T:
    """Call `fn` until its result is true, and return the result. `retry`: exceptions that mean "not yet"."""
    deadline = time.monotonic() + within_s * SLOWDOWN
    while True:
        last: object
        try:
            last = value = fn()
            if value:
                return value
        except retry as error:
            last = error
        if time.monotonic() >= deadline:
            cause = last if isinstance(last, Exception) else None
            raise AssertionError(f"not within {within_s * SLOWDOWN:g} s; last: {last!r}") from cause
        time.sleep(every_s)


def descendants(pid: int) -> list[int]:
    """Return the PIDs of all descendants of a process. Any process or thread may end while they are read."""
    children: list[int] = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                children += map(int, (thread / "children").read_text().split())
    return children + [one for child in children for one in descendants(child)]


def channel_of(kind: str, address: str, options: Sequence[tuple[str, Any]] = ()) -> grpc.Channel:
    """Open a channel as a master or an executor of a cluster without TLS."""
    return open_channel(address, LocalKey.load(kind, "test"), options)


class Process:
    """A master or an executor that can be stopped and started again."""

    def __init__(
        self,
        name: str,
        argv: Sequence[str],
        log: Path,
        env: Mapping[str, str],
        prefix: Sequence[str] = (),
        *,
        forks: bool = False,
    ) -> None:
        """`forks`: start the process as `forked.Forked`, which is faster."""
        self.name = name
        self.patch = ""  #: Python code that runs before `main`, from the next start on
        self.prelude = ""  #: Python code that runs before the patch, unless the patch is early
        self._prefix = prefix
        self._forks = forks
        self.argv = argv
        self.log = log
        self._env = env
        self._popen: subprocess.Popen[bytes] | forked.Forked | None = None

    def start(self) -> None:
        assert self._popen is None, f"{self.name} is running"
        with self.log.open("ab") as log:
            # The prelude imports tiflow, and so would choose the release.
            patch = f"{self.patch}\n{self.prelude}" if EARLY in self.patch else self.prelude + self.patch
            program = ["-c", f"{patch}\n{RUN}"] if patch else ["-m", "tiflow"]
            if self._forks and (code := self._imports()):
                args = [*program, *self.argv]
                self._popen = forked.Forked(code, args, cwd=self.log.parent, env=self._env, stdout=log, stderr=log)
                return
            self._popen = subprocess.Popen(
                [*self._prefix, sys.executable, *program, *self.argv],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.log.parent,
                env=self._env,
                start_new_session=True,
            )

    def _imports(self) -> str | None:
        """Return the code that may run before the fork; None: start a new interpreter."""
        is_early = EARLY in self.patch
        if self.argv[0] == "master":
            # with its name, each gets its own hash seed, on which the replicated state must not depend
            return f"{imports.LIBRARIES}# {self.name}" if is_early else imports.MASTER
        return imports.EXECUTOR if IN_TEST and not is_early else None

    @property
    def running(self) -> bool:
        """Whether the process was started and not stopped by the test. It may have crashed."""
        return self._popen is not None

    @property
    def pid(self) -> int:
        assert self._popen is not None, f"{self.name} is not running"
        return self._popen.pid

    def signal(self, sig: signal.Signals) -> None:
        os.kill(self.pid, sig)

    def wait(self, within_s: float = STOP_S) -> int:
        """Wait until the process has ended. Return its exit code."""
        assert self._popen is not None, f"{self.name} is not running"
        try:
            code = self._popen.wait(within_s * SLOWDOWN)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"{self.name} did not end within {within_s * SLOWDOWN:g} s") from None
        self._popen = None
        return code

    def wait_after_sigterm(self) -> int:
        """Like `wait`, but the tasks that cannot run again do not get their `shutdown-timeout`."""
        for _ in range(int(STOP_S)):
            with suppress(AssertionError):
                return self.wait(1)
            if "executor_waiting_for_tasks" in self.tail().rpartition("executor_draining")[2]:
                self.signal(signal.SIGINT)
                return self.wait()
        assert self.crash() is not None, f"{self.name} did not end within {STOP_S * SLOWDOWN:g} s"
        return self.wait()

    def crash(self) -> int | None:
        """Return the exit code if the process has ended, but was not stopped by the test; else None."""
        return None if self._popen is None else self._popen.poll()

    def tail(self) -> str:
        lines = self.log.read_text(errors="replace").splitlines() if self.log.exists() else []
        omitted = len(lines) - LOG_LINES
        head = [f"… {omitted} lines, see {self.log}"] if omitted > 0 else []
        return "\n".join([f"---- {self.name}", *head, *lines[-LOG_LINES:]])


class Cluster:
    """Masters m1, m2 … and executors e1, e2 …. They run inside a `with` block, or between start() and stop()."""

    living: ClassVar[weakref.WeakSet["Cluster"]] = weakref.WeakSet()  #: clusters that were started and not stopped
    #: Whether new clusters run their executors as `tests.support.production` describes. The option `--production` and
    #: the mark `production` set this.
    in_production: ClassVar[bool] = False

    def __init__(
        self,
        masters: int = 3,
        executors: int = 2,
        slots: int = 1,
        data_dir: str | Path | None = None,
        metadata_url: str | None = None,
        *,
        master_config: Config | None = None,
        executor_config: Config | None = None,
        env: Mapping[str, str] | None = None,
        network: Network | None = None,
        tls: bool = False,
        insecure: bool = False,
        before: Callable[[str], Sequence[str]] = lambda name: (),
        patches: Mapping[str, str] | None = None,
        shared: bool = False,
        ports: Sequence[int] | None = None,
        trusts_tasks: bool = True,
        bindings: Mapping[str, Sequence[str]] | None = None,
    ) -> None:
        """Prepare the cluster; `start` runs it.

        Args:
            data_dir: directory of data and logs; None: a temporary directory, which is kept if the test fails.
            master_config, executor_config: content of their TOML files, for example {"keepalive-ttl": "3s"}.
            network: the processes run on its hosts m1 … and e1 …; None: on this machine, on the loopback interface.
            tls: each process has its own certificate for its host, and clients use the certificate of `ops`.
            insecure: every caller may do anything. On a network, that is the only choice without `tls`.
            before: returns the words in front of the command of a process, by its name.
            patches: code for `patch`, by the name of the process.
            shared: this is the cluster of tests/api, the only cluster that may start outside tests/system.
            ports: the `ports` of an earlier cluster whose data is in `data_dir`; None: free ports.
            trusts_tasks: as in `tiflow dev`, executors without a task user run every project and every author.
            bindings: with `tls`, the projects to which an executor is bound, by its name.
        """
        self._shared = shared
        self.failed = False  #: whether the test has failed; then the directory is kept
        self._own_directory = data_dir is None
        self._is_production = Cluster.in_production
        if self._is_production and data_dir is None:
            data_dir = production.new_cluster_directory()
        self.directory = Path(data_dir or tempfile.mkdtemp(prefix="tiflow-cluster-"))
        self.directory.mkdir(parents=True, exist_ok=True)
        self._token = uuid4().hex
        self.user_token = ""  #: with which commands and `Http.of` call; "": that of the administrator
        self._env = self._environment(env or {}) | ({DEV_CLUSTER: "1"} if trusts_tasks else {})
        # modules that are already loaded would ignore the variables, but those of Podman are for another program
        self._forks = all(name.startswith("CONTAINERS_") for name in env or {})
        self._slots = slots
        # tasks inherit TOKEN, by which processes that are left behind are found
        self._executor_config = {"pass-env": ["*"], **(executor_config or {})}
        self._before = before
        self._bindings = bindings or {}
        self._clients: list[tiflow.Client] = []
        self._channels: dict[str, grpc.Channel] = {}
        self._processes: dict[str, Process] = {}

        self.certificates = self.directory / "certificates"
        self.tls = self._authority() if tls else None
        self._network = network
        self._insecure = insecure or (network is not None and not tls)
        self.ports = ports = ports or free_ports(2 * masters)
        names = [f"m{number + 1}" for number in range(masters)]
        self.addresses = {name: f"{self._host(name)}:{port}" for name, port in zip(names, ports, strict=False)}
        self.http_addresses = {
            name: f"{self._host(name)}:{port}" for name, port in zip(names, ports[masters:], strict=True)
        }
        # Most tests have one master only to save time, and must not wait two minutes for an executor that they kill.
        config = {"keepalive-ttl": "5s", **(master_config or {})}
        if metadata_url is not None:
            config["metadata"] = {**config.get("metadata", {}), "url": metadata_url}
        for name in names:
            self._add_master(name, config)
        for number in range(executors):
            self._add_executor(f"e{number + 1}", slots)
        for name, code in (patches or {}).items():
            self.patch(name, code)

    # ---- start and stop

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.dump()
            self._kill_everything()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.stop()
            return
        self.dump()
        self._kill_everything()

    def start(self) -> None:
        """Start all processes. Wait for a leader, and until all masters can vote and all executors are connected."""
        self._check_place()
        Cluster.living.add(self)
        for process in self._processes.values():
            process.start()
        if self.masters:
            self.wait_leader()
            self._wait_voters()
        if self.masters and self.executors:
            self.wait_executors(len(self.executors))

    def stop(self) -> None:
        """Stop all processes with SIGTERM. Fail if one has crashed, does not end, or leaves processes behind."""
        crashed = self.crashed()
        problems = [f"{name} had crashed: exit code {code}" for name, code in crashed.items()]
        for names in self.executors, self.masters:  # executors first, because they sign off from the leader
            stopping = [self._processes[name] for name in names if self.running(name) and name not in crashed]
            problems += self._terminate(stopping)
        try:
            eventually(lambda: not self._left_behind(), within_s=5)
        except AssertionError:
            problems += [f"left behind: {command}" for command in self._left_behind().values()]
        if problems:
            self.dump()
        self._kill_everything()
        assert not problems, "; ".join(problems)
        if self._own_directory and not self.failed:
            remove_tree(str(self.directory))

    def kill(self, name: str, sig: signal.Signals = signal.SIGKILL) -> int:
        """Send the signal, and wait until the process has ended. Return its exit code."""
        process = self._processes[name]
        process.signal(sig)
        return process.wait()

    def signal(self, name: str, sig: signal.Signals) -> None:
        self._processes[name].signal(sig)

    def wait(self, name: str) -> int:
        """Wait until the process has ended. Return its exit code."""
        return self._processes[name].wait()

    def kill_host(self, name: str) -> None:
        """Kill all processes of an executor, like a crash of its machine, so that none of them can report it."""
        process = self._processes[name]
        process.signal(signal.SIGSTOP)  # so that it starts nothing while the tree is read
        for pid in (*descendants(process.pid), process.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.wait()

    def wait_exit(self, name: str) -> int:
        """Wait until a process has ended by itself. Return its exit code."""
        return self._processes[name].wait()

    def pause(self, name: str) -> None:
        """Send SIGSTOP: for all other processes this one hangs."""
        self._processes[name].signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self._processes[name].signal(signal.SIGCONT)

    def patch(self, name: str, code: str) -> None:
        """Set Python code that runs before `main` from the next start on; see `EARLY`."""
        self._processes[name].patch = code

    def restart(self, name: str) -> None:
        """Start a process again with the same data, address and name. If it is running, kill it first."""
        if self._processes[name].running:
            self.kill(name)
        self._processes[name].start()

    def add_executor(
        self,
        name: str,
        slots: int | None = None,
        data_dir: Path | None = None,
        labels: Mapping[str, str] | None = None,
        config: Config | None = None,
        patch: str = "",
    ) -> None:
        """Start another executor. `config` replaces settings of `executor_config`."""
        self._add_executor(name, self._slots if slots is None else slots, data_dir, labels or {}, config)
        self.patch(name, patch)
        self._processes[name].start()

    def join_executor(self, name: str, token_file: Path, *options: str) -> None:
        """Start an executor that has only a join token."""
        argv = ["executor", "--join", self.master_addrs, "--addr", f"127.0.0.1:{free_port()}"]
        argv += ["--data-dir", str(self.data_dir(name)), "--token-file", str(token_file), *options]
        self._processes[name] = Process(name, argv, self.directory / f"{name}.log", self._env, forks=self._forks)
        self._processes[name].start()

    def let_tasks_change(self, path: Path) -> None:
        """Let tasks of another user change files that only their owner may change, such as SQLite databases."""
        if self._is_production:
            production.share_with_tasks(path)

    # ---- properties

    @property
    def masters(self) -> list[str]:
        return list(self.addresses)

    @property
    def executors(self) -> list[str]:
        return [name for name in self._processes if name not in self.addresses]

    @property
    def master_addrs(self) -> str:
        """The addresses of all masters, as in the option --master-addrs."""
        return ",".join(self.addresses.values())

    def pid(self, name: str) -> int:
        return self._processes[name].pid

    def running(self, name: str) -> bool:
        return self._processes[name].running

    def log(self, name: str) -> str:
        return self._processes[name].log.read_text(errors="replace")

    def audit(self, *masters: str, **wanted: object) -> list[dict[str, Any]]:
        """Return the audit records with the wanted fields that these masters, or all masters, have logged."""
        logs = "".join(map(self.log, masters or self.masters))
        records = map(json.loads, re.findall(r"^\S+ info +audit (.*)\n", logs, re.MULTILINE))
        return [record for record in records if wanted.items() <= record.items()]

    def data_dir(self, name: str) -> Path:
        return self.directory / name

    def admin_token(self, name: str = "m1") -> str:
        """Return the token of a master; "" before its first start. The others accept it once there is a leader."""
        with suppress(OSError):
            return (self.data_dir(name) / "admin-token").read_text().strip()
        return ""

    def metadata(self, name: str = "m1") -> tuple[tuple[str, str], ...]:
        """Return the headers of an administrator's call to a master."""
        return (("authorization", f"Bearer {self.admin_token(name)}".strip()),)

    def crashed(self) -> dict[str, int]:
        """Return name → exit code of all processes that have ended, but were not stopped by the test."""
        codes = {name: process.crash() for name, process in self._processes.items()}
        return {name: code for name, code in codes.items() if code is not None}

    # ---- requests and waiting

    def status(self) -> dict[str, MasterInfo]:
        """Return name → status of each master. Masters that do not answer are missing."""
        running = [name for name in self.masters if self._processes[name].running]
        futures = {name: self._ask(name, RaftStatus()) for name in running}
        answers: dict[str, MasterInfo] = {}
        for name, future in futures.items():
            with suppress(grpc.RpcError):
                (answers[name],) = codec.decode_reply(RaftStatus, future.result())
        return answers

    def status_of(self, name: str) -> MasterInfo:
        """Wait until a master answers, and return its status."""
        return eventually(lambda: self.status()[name], retry=(KeyError,))

    def get(self, name: str, path: str = "/metrics") -> str:
        """Read a path from the HTTP port of a master without TLS, as an administrator. Raises OSError."""
        request = Request(f"http://{self.http_addresses[name]}{path}", headers=dict(self.metadata(name)))
        return fetch(request, 20 * SLOWDOWN).decode()

    def leader(self) -> str | None:
        """Return the leader of the highest term, because a replaced leader may not know it yet. None: no leader."""
        leaders = {name: status.term for name, status in self.status().items() if status.role == "leader"}
        return max(leaders, key=leaders.__getitem__) if leaders else None

    def wait_leader(self, within_s: float = 15.0, other_than: str | None = None) -> str:
        """Wait until most masters agree on a leader. Return its name. `other_than`: a master that must not be it."""

        def agreed() -> str | None:
            self._check_alive()
            statuses = self.status()
            leaders = {name: status.term for name, status in statuses.items() if status.role == "leader"}
            if not leaders:
                return None
            name = max(leaders, key=leaders.__getitem__)
            leader = statuses[name]
            agree = [one for one in statuses.values() if (one.term, one.leader) == (leader.term, leader.leader)]
            return name if name != other_than and 2 * len(agree) > len(self.masters) else None

        name = eventually(agreed, within_s)
        assert name is not None
        return name

    def wait_executors(self, count: int, within_s: float = 15.0) -> None:
        """Wait until exactly `count` executors are alive and connected to the leader."""

        def connected() -> bool:
            self._check_alive()
            alive = [executor for executor in self._executors() if executor.state == "alive" and executor.connected]
            assert len(alive) == count, f"{len(alive)} executors of {count}: {[one.name for one in alive]}"
            return True

        eventually(connected, within_s, retry=(AssertionError, grpc.RpcError))
        if self._is_production:
            for executor in self._executors():
                production.check_labels(executor.labels)

    def cli(
        self, *args: str, timeout_s: float = 30.0, check: bool = False, input: str | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run `tiflow ARGS` with this cluster. `check`: fail if the exit code is not 0."""
        program = ["-m", "tiflow", *args]
        if self._forks and IN_TEST and input is None:
            run = partial(forked.run, imports.of_command(args), program)
        else:
            run = partial(subprocess.run, [sys.executable, *program], capture_output=True, text=True, input=input)
        done = run(
            cwd=self.directory,
            env=self._env | self.client_environment(),
            timeout=timeout_s * SLOWDOWN,
        )
        output = f"tiflow {' '.join(args)} ended with {done.returncode}\n{done.stdout}\n{done.stderr}"
        assert not check or done.returncode == 0, output
        return done

    def client_environment(self) -> dict[str, str]:
        """Return the variables with which commands use this cluster."""
        variables = {"TIFLOW_MASTER_ADDRS": self.master_addrs} | self._tls_environment()
        if self.user_token:
            variables["TIFLOW_TOKEN"] = self.user_token
        return variables

    def client(self, master: str = "", **options: Any) -> tiflow.Client:
        """Return a new client, of all masters or of one. It is closed when the cluster stops."""
        client = tiflow.Client(
            self.addresses[master] if master else self.master_addrs, **self._tls_paths(), **options
        )
        self._clients.append(client)
        return client

    def close_clients(self, keep: tiflow.Client | None = None) -> None:
        """Close the clients that `client` has returned."""
        for client in self._clients:
            if client is not keep:
                client.close(cancel=True)
        self._clients = [client for client in self._clients if client is keep]

    def dump(self) -> None:
        """Print the last lines of all logs to stderr, so that pytest shows them."""
        print(self.tails(), file=sys.stderr)

    def tails(self) -> str:
        return "\n".join([f"---- logs and data: {self.directory}", *(one.tail() for one in self._processes.values())])

    # ---- internals

    def _check_place(self) -> None:
        """Refuse a private cluster outside tests/system. Starting clusters is what makes a test suite slow."""
        test = os.environ.get("PYTEST_CURRENT_TEST", "")
        if test.startswith("tests/") and "tests/system/" not in test and not self._shared:
            raise RuntimeError(
                "only tests in tests/system may start their own cluster; "
                "move the test there, or use the fixture `cluster` in tests/api"
            )

    def _wait_voters(self) -> None:
        """Two masters can elect a leader before the third has joined. Until then, the cluster survives no failure."""

        def all_can_vote() -> bool:
            self._check_alive()
            voters = [name for name, status in self.status().items() if can_vote(status)]
            assert voters == self.masters, f"only {voters} can vote"
            return True

        eventually(all_can_vote)

    def _terminate(self, processes: Sequence[Process]) -> list[str]:
        """Stop processes with SIGTERM. Return the problems that occurred."""
        for process in processes:
            process.signal(signal.SIGCONT)
            process.signal(signal.SIGTERM)
        problems: list[str] = []
        for process in processes:
            try:
                code = process.wait_after_sigterm()
            except AssertionError as error:
                problems.append(str(error))
            else:
                if code not in (0, -signal.SIGTERM):  # a process that has just started has no signal handler yet
                    problems.append(f"{process.name} ended with {code} after SIGTERM")
        return problems

    def _add_master(self, name: str, config: Config) -> None:
        address = self.addresses[name]
        flags = {
            "--addr": address,
            "--advertise-addr": address,
            "--peers": self.master_addrs,
            "--http-addr": self.http_addresses[name],
        }
        self._add(name, "master", config, flags)

    def _add_executor(
        self,
        name: str,
        slots: int,
        data_dir: Path | None = None,
        labels: Mapping[str, str] | None = None,
        config: Config | None = None,
    ) -> None:
        address = f"{self._host(name)}:{free_port()}"
        flags = {
            "--join": self.master_addrs,
            "--addr": address,
            "--advertise-addr": address,
            "--slots": str(slots),
        }
        if data_dir is not None:
            flags["--data-dir"] = str(data_dir)
        if labels:
            flags["--labels"] = ",".join(f"{key}={value}" for key, value in labels.items())
        if self._is_production:
            flags["--sandbox-user"] = production.TASK_USER
        self._add(name, "executor", {**self._executor_config, **(config or {})}, flags)
        if self._is_production:
            self._processes[name].prelude = production.PRELUDE

    def _add(self, name: str, kind: str, config: Config, flags: Mapping[str, str]) -> None:
        assert name not in self._processes, name
        flags = {"--name": name, "--data-dir": str(self.data_dir(name)), **flags}
        if self.tls is not None:
            principal = Principal(kind, name, projects=tuple(self._bindings.get(name, ())))
            paths = certificates.issue(self.certificates, principal, [self._host(name)], days=1)
            flags |= {"--ca-path": paths.ca_path, "--cert-path": paths.cert_path, "--key-path": paths.key_path}
        if config:
            file = self.directory / f"{name}.toml"
            file.write_text(_toml(config))
            flags["--config"] = str(file)
        argv = [kind, *(word for flag in flags.items() for word in flag)]
        prefix = [*self._before(name)]
        argv += ["--insecure"] * self._insecure
        if self._network is not None:
            prefix = [*self._network.on(name), *prefix]
        forks = self._forks and not prefix
        self._processes[name] = Process(name, argv, self.directory / f"{name}.log", self._env, prefix, forks=forks)

    def _authority(self) -> Tls:
        certificates.create_authority(self.certificates, days=1)
        return Tls.given(*certificates.issue(self.certificates, Principal("user", "ops", "admin"), [], days=1))

    def _tls_paths(self) -> dict[str, str]:
        if self.tls is None:
            return {}
        return {"ca_path": self.tls.ca_path, "cert_path": self.tls.cert_path, "key_path": self.tls.key_path}

    def _tls_environment(self) -> dict[str, str]:
        return {f"TIFLOW_{name.upper()}": path for name, path in self._tls_paths().items()}

    def _host(self, name: str) -> str:
        return "127.0.0.1" if self._network is None else self._network.addresses[name]

    def _environment(self, extra: Mapping[str, str]) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("TIFLOW_")}
        return inherited | {"PYTHONPATH": str(REPOSITORY), TOKEN: self._token} | dict(extra)

    def _ask(self, name: str, request: ApiRequest[Any]) -> Any:
        """Send a request to a master. Return the future of the encoded answer."""
        # A channel keeps the address and the certificates with which it was opened.
        key = f"{self.addresses[name]} {self.tls and self.tls.stamp()}"
        if key not in self._channels:
            options = [
                ("grpc.enable_http_proxy", 0),
                # reconnect quickly to a restarted master
                ("grpc.initial_reconnect_backoff_ms", 50),
                ("grpc.min_reconnect_backoff_ms", 2_000),  # in fact the time limit of a connection attempt
                ("grpc.max_reconnect_backoff_ms", 200),
                ("grpc.dns_min_time_between_resolutions_ms", 100),
            ]
            self._channels[key] = open_channel(self.addresses[name], self.tls, options)
        call = self._channels[key].unary_unary(codec.path(type(request)))
        return call.future(
            codec.encode(request), timeout=ASK_S * SLOWDOWN, metadata=() if self.tls else self.metadata(name)
        )

    def _executors(self) -> Iterable[ExecutorInfo]:
        leader = self.leader()
        assert leader is not None, "no leader"
        return codec.decode_reply(ListExecutors, self._ask(leader, ListExecutors()).result())

    def _check_alive(self) -> None:
        if crashed := self.crashed():
            # not an AssertionError, after which `eventually` would continue to wait
            raise RuntimeError(f"processes have crashed: {crashed}\n{self.tails()}")

    def _left_behind(self) -> dict[int, str]:
        """Return PID → command of all processes of this cluster except masters and executors. Zombies are ignored."""
        mark = f"{TOKEN}={self._token}".encode()
        own_pids = {process.pid for process in self._processes.values() if process.running}
        found: dict[int, str] = {}
        for entry in Path("/proc").iterdir():
            if not entry.name.isdigit() or int(entry.name) in own_pids:
                continue
            with suppress(OSError):  # the process has ended, or belongs to another user
                if mark in (entry / "environ").read_bytes():
                    command = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                    found[int(entry.name)] = command.strip()
        return found

    def _kill_everything(self) -> None:
        self.close_clients()
        for channel in self._channels.values():
            channel.close()
        self._channels.clear()
        for process in self._processes.values():
            if process.running:
                with suppress(ProcessLookupError):
                    process.signal(signal.SIGKILL)
                process.wait()
        for pid in self._left_behind():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for name in self.executors:
            remove_cgroup(self.data_dir(name))
        Cluster.living.discard(self)


def _toml(config: Config) -> str:
    """Format a TOML file. Its strings, numbers, booleans and lists are written as in JSON."""
    tables = {key: value for key, value in config.items() if isinstance(value, Mapping)}
    lines = [f"{key} = {_value(value)}" for key, value in config.items() if key not in tables]
    for name, table in tables.items():
        lines += ["", f"[{name}]", *(f"{key} = {_value(value)}" for key, value in table.items())]
    return "\n".join(lines) + "\n"


def _value(value: object) -> str:
    return json.dumps(value, separators=(", ", " = "))  # also for inline tables
