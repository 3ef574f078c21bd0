"""The executor process: starts its components, and shuts them down in order."""

import asyncio
import contextlib
import fcntl
import os
import resource
import signal
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import TYPE_CHECKING, Any

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import asdict, replace

from tiflow import __version__
from tiflow.base.ids import new_uid
from tiflow.base.values import parse_address
from tiflow.config.executor import ExecutorConfig, check_executor
from tiflow.config.settings import prepare_data_dir
from tiflow.daemon import eventloop
from tiflow.daemon import log as logging_setup
from tiflow.errors import FailedPrecondition
from tiflow.exec.agent.core import Agent
from tiflow.exec.boxes import confinement
from tiflow.exec.boxes.attempt_limits import Bounds, threads_max
from tiflow.exec.boxes.guardian_client import GuardianClient
from tiflow.exec.boxes.pool import Boxes
from tiflow.exec.data.disk import DiskMonitor
from tiflow.exec.data.location import location
from tiflow.exec.linux import capacity, cgroups, procs, task_user
from tiflow.security.principal import EXECUTOR
from tiflow.spec.diagnosis import NO_MEMORY_CONTROLLER
from tiflow.spec.model import BLOCKED_MAX

if TYPE_CHECKING:  # gRPC must not be imported before the guardian is started
    from tiflow.exec.net.gate import Gate
    from tiflow.exec.net.joining import Enrollment
    from tiflow.exec.net.session import Session
    from tiflow.exec.prepare.pipeline import Step
    from tiflow.exec.run.runner import Runner
    from tiflow.exec.worker.main import Settings
    from tiflow.security.tls import Tls
    from tiflow.store.holder import Holder

LOCK_S_MAX = 10.0  #: time that an earlier guardian on the same directory gets to kill its children
FILES_PER_SLOT = (
    18  #: sockets, pipes and tokens of three worker processes, one of which writes logs; a command needs fewer
)
FILES_PER_BLOCKED = 6  #: files of a task that waits for other jobs: one worker process or command
OTHER_THREADS = 8  #: periodic checks, and connections
OTHER_FILES = 100  #: connections, and results and logs that are read
RESTART_S_MIN = 2.0  #: minimum time between two starts, if the guardian dies repeatedly
HANDOVER_S_MAX = 3.0  #: time that the leader gets to commit the last reports after `drain-timeout`
LEADER_WAIT_S_MAX = 300.0  #: the same before `drain-timeout`; the masters may be gone for good
DATA_MAGIC = "tiflow-executor-1"  #: marks the data directories that tiflow can read

log = structlog.get_logger()


def run(config: ExecutorConfig, config_path: str = "") -> int:
    """Run an executor until SIGTERM or SIGINT. Return the exit code. Raises TiflowError if it cannot run."""
    try:
        config = check_executor(config)
        with logging_setup.in_background(**asdict(config.log)):
            return _run(config, config_path)
    except OSError as error:
        raise FailedPrecondition(
            f"data-dir = {config.data_dir}: {error.strerror or error}; check that the disk is healthy and has free "
            "space, then restart this executor"
        ) from error


def _run(config: ExecutorConfig, config_path: str) -> int:
    restart = procs.Restart()
    user, uids = confinement.task_user_of(config)
    data_dir = prepare(config.data_dir, private=user is None)
    with lock(data_dir) as lock_fd:
        uid = identity(data_dir)
        sandbox = confinement.set_up(config, config_path, data_dir, user, uids)
        settings = _task_settings(config, data_dir, user)  # first: tasks must not inherit the variables of gRPC
        # with the location: a copy of the data directory must not clear the cgroup of the original
        groups, cgroup_mode = _cgroups(config, f"{uid}-{location(data_dir)}")
        guardian = GuardianClient.start(lock_fd, groups, sandbox.policy, user.name if user else "", settings.env)
        try:
            eventloop.prepare_grpc()
            logging_setup.capture_grpc()
            tls, enrollment = _tls(config, data_dir)
            config = replace(config, name=_name(config, tls))
            if enrollment is not None:
                config = replace(config, advertise_addr=enrollment.address)
            eventloop.run(_serve(config, settings, uid, guardian, restart, sandbox, cgroup_mode, tls, enrollment))
            guardian.set_final_report("")  # the leader knows that this executor has stopped
        finally:
            guardian.close()
    return 0


def prepare(path: str, *, private: bool = True) -> str:
    """Create the data directory if needed, and return its absolute path. Raises FailedPrecondition."""
    data_dir = prepare_data_dir(path, private=private).resolve()
    for part in ("logs", "results", "files"):
        (data_dir / part).mkdir(0o700, exist_ok=True)
    return str(data_dir)


@contextlib.contextmanager
def lock(data_dir: str, wait_s: float = LOCK_S_MAX) -> Iterator[int]:
    """Lock the data directory, and yield the descriptor of the lock. Raises FailedPrecondition."""
    fd = os.open(f"{data_dir}/lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        until = time.monotonic() + wait_s
        while True:
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() >= until:
                    raise FailedPrecondition(
                        f"data-dir = {data_dir}: is in use by another executor; stop it, or use another directory"
                        " (--data-dir)"
                    ) from None
                time.sleep(0.05)
        yield fd
    finally:
        os.close(fd)


class _Saved(Struct):
    uid: str
    magic: str = ""  #: DATA_MAGIC; development versions before 0.1.0.dev0 wrote none


def identity(data_dir: str) -> str:
    """Return the uid of the executor that owns this directory. The first start generates it."""
    path = Path(data_dir, "executor.json")
    try:
        saved = msgspec.json.decode(path.read_bytes(), type=_Saved)
    except FileNotFoundError:
        return _create_identity(path)
    except msgspec.MsgspecError as error:
        raise FailedPrecondition(
            f"{path} is damaged ({error}); remove it, and this executor gets a new identity"
        ) from None
    if saved.magic != DATA_MAGIC:
        raise FailedPrecondition(
            f"data-dir = {data_dir}: was written by a development version of tiflow whose data cannot be read; start "
            "this executor with an empty directory"
        )
    return saved.uid


def _create_identity(path: Path) -> str:
    uid = new_uid(SystemRandom())
    draft = path.with_suffix(".tmp")
    with open(draft, "wb") as file:
        os.fchmod(file.fileno(), 0o600)
        file.write(msgspec.json.encode(_Saved(uid, DATA_MAGIC)))
        file.flush()
        os.fsync(file.fileno())
    draft.rename(path)
    return uid


def _cgroups(config: ExecutorConfig, uid: str) -> tuple[cgroups.Cgroups | None, str]:
    """Set up the cgroups of attempts, if possible. Return them, and `HostInfo.cgroups`. Raises FailedPrecondition if
    the configured one is unusable."""
    where = config.limits.cgroup
    if where == "off":
        return None, "off"
    try:
        found = cgroups.set_up(where, uid, threads_max=threads_max(config.limits))
    except cgroups.Unusable as error:
        if where != "auto":
            raise FailedPrecondition(f'limits.cgroup = {where}: {error}; or set it to "auto" or "off"') from None
        log.info("cgroups_not_used", reason=str(error), instead="limits per process, and process groups")
        return None, str(error)
    reason = {} if found.memory else {"memory": f"limited per process: {NO_MEMORY_CONTROLLER}"}
    log.info("cgroups_used", path=found.path, **reason)
    return found, "on" if found.memory else NO_MEMORY_CONTROLLER


async def _serve(
    config: ExecutorConfig,
    settings: "Settings",
    uid: str,
    guardian: GuardianClient,
    restart: procs.Restart,
    sandbox: confinement.Confinement,
    cgroup_mode: str,
    tls: "Tls | None",
    enrollment: "Enrollment | None",
) -> None:
    from tiflow.exec.net.gate import Gate
    from tiflow.exec.net.session import Identity, Session
    from tiflow.exec.prepare.blobs import Blobs
    from tiflow.exec.prepare.envs.cache import Environments
    from tiflow.exec.prepare.project_groups import ProjectGroups
    from tiflow.exec.prepare.task_files import TaskFiles
    from tiflow.exec.reports.journal import Journal
    from tiflow.exec.run.members import Members
    from tiflow.exec.run.runner import Runner, now
    from tiflow.framework import types
    from tiflow.rpc.masters import Masters
    from tiflow.rpc.server import Connections
    from tiflow.rpc.to_peers import Channels
    from tiflow.security import expiry
    from tiflow.security.local_key import LocalKey
    from tiflow.security.signed import KEY_BYTES
    from tiflow.spec.python import versions
    from tiflow.store.holder import machine

    found = capacity.detect()
    slots = config.slots or found.slots
    _check_open_files(slots)
    agent = Agent(slots)
    data_dir = settings.data_dir
    journal = Journal(f"{data_dir}/journal")
    credentials = tls or (None if config.security.insecure else LocalKey.load(EXECUTOR, config.name))
    channels = Channels(credentials)
    members = Members(settings.keeper, config.job_types, Masters(channels, config.join), channels)
    key = os.urandom(KEY_BYTES)  # only now: tasks are forks of the guardian, and must not have it in their memory
    connections = Connections(credentials, (config.addr, config.advertise_addr))
    gate = Gate(uid, key, connections, is_insecure=config.security.insecure)
    boxes = Boxes(data_dir, key, tls.ca_path if tls else "", sandbox.policy, sandbox.uids, config.env)
    reserve_bytes = config.retention.disk_reserve.bytes
    blobs = Blobs(uid, config.name, data_dir, reserve_bytes, members.masters, channels, agent.assignments)
    await blobs.store.open()
    task_files = TaskFiles(data_dir, reserve_bytes, members.masters, channels, agent.has)
    environments = Environments(config, settings, guardian, boxes)
    steps: list[Step] = [blobs.prepare, task_files.prepare, environments.prepare]
    steps.append(ProjectGroups(data_dir, sandbox.uids).prepare)
    runner = Runner(agent, guardian, journal, settings, members, boxes, steps)
    environments.in_use = task_files.in_use = runner.assignments
    task_files.has_free_slot = lambda: agent.busy_slots < agent.slots
    runner.attach(
        on_death=partial(_restart_without_guardian, runner, guardian, restart, sandboxed=sandbox.protects_guardian)
    )
    await guardian.pids()  # on a busy machine, one that is still starting would be killed as unresponsive
    labels = {versions.LABEL: versions.PYTHON} | sandbox.labels
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(_exit_on_bug)
    # a thread for each task that may need one, so that no task waits for the file work of others
    loop.set_default_executor(ThreadPoolExecutor(slots + BLOCKED_MAX + OTHER_THREADS))
    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, stop.set)
    served = _served(config, uid, data_dir, runner, tls, gate, cgroup_mode, blobs.handler())
    async with served, contextlib.AsyncExitStack() as stack:
        executor = Identity(
            uid=uid,
            name=config.name,
            address=config.advertise_addr or config.addr,
            slots=slots,
            labels=labels | config.labels | types.labels(config.job_types),
            capacity=found.resources | config.capacity,
            version=__version__,
            location=location(data_dir),
            machine=machine(),
        )
        session = Session(
            executor, config.join, runner, journal, SystemRandom(), credentials, gate, config.secrets.files
        )
        log.info(
            "executor_started",
            name=executor.name,
            uid=uid,
            address=config.addr,
            slots=slots,
            guardian=guardian.pid,
        )
        monitor = DiskMonitor(
            data_dir,
            config.retention,
            running=agent.jobs,
            on_change=lambda problem: runner.do(agent.set_health(problem, now())),
        )
        bounds = Bounds(
            data_dir,
            config.limits,
            config.retention.disk_reserve.bytes,
            running=runner.attempts,
            pids=guardian.pids,
            end=runner.kill_for_excess,
        )
        monitor.check()  # before the first task can arrive
        if config.http_addr:
            from tiflow.exec.net.monitoring import Monitoring  # only now, because the HTTP server needs memory

            await stack.enter_async_context(
                Monitoring(runner, session, monitor, data_dir, blobs.holder).served(config.http_addr, tls)
            )
        background = [asyncio.create_task(monitor.run()), asyncio.create_task(bounds.run())]
        background += map(asyncio.create_task, (expiry.warn(tls), blobs.holder.run(), task_files.run()))
        if enrollment is not None:
            renewing = enrollment.renew(lambda: members.masters.addresses, lambda: session.is_open)
            background.append(asyncio.create_task(renewing))
        connected = asyncio.create_task(session.run())
        stopped = asyncio.create_task(stop.wait())
        try:
            await asyncio.wait([connected, stopped, *background], return_when=asyncio.FIRST_COMPLETED)
            if connected.done():
                connected.result()  # raises: the leader rejects this executor
            for task in background:
                if task.done():
                    task.result()
            await _drain(runner, session, blobs.holder, connected, config.drain_timeout.seconds)
        finally:
            for each in (*background, stopped, connected):
                each.cancel()
            await runner.close()
            await channels.close()
        if not session.has_reports:
            journal.remove()
    log.info("executor_stopped", name=executor.name)


def _check_open_files(slots: int) -> None:
    """Raise the limit on open files of this process, and check that it suffices. Tasks keep the original limit,
    because the guardian was started before."""
    _, most = procs.raise_open_files()
    needed = slots * FILES_PER_SLOT + (slots + BLOCKED_MAX) * FILES_PER_BLOCKED + OTHER_FILES
    if most != resource.RLIM_INFINITY and needed > most:
        raise FailedPrecondition(
            f"slots = {slots}: need {needed} open files, but the limit is {most}; raise the limit (ulimit -Hn), or"
            " lower slots"
        )


async def _drain(
    runner: "Runner", session: "Session", holder: "Holder", connected: "asyncio.Task[None]", timeout_s: float
) -> None:
    """Accept no new tasks, wait for the running ones until `timeout_s`, release the rest, and close the session."""
    from tiflow.exec.run.runner import now

    log.info("executor_draining", running=runner.agent.busy_slots)
    deadline_s = now() + timeout_s
    runner.do(runner.agent.drain(now()))
    await _until_idle(runner, timeout_s)
    runner.do(runner.agent.release(now()))
    await _until_idle(runner, HANDOVER_S_MAX)
    if not await session.drained(max(HANDOVER_S_MAX, min(deadline_s - now(), LEADER_WAIT_S_MAX))):
        log.warning("executor_reports_lost", reason="no leader committed them in time; these tasks run again")
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(max(HANDOVER_S_MAX, deadline_s - now())):
            await runner.end_workers()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(max(HANDOVER_S_MAX, deadline_s - now())):
            await holder.hand_over(lambda: session.is_open)
    await session.close()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(1.0):
            await connected


async def _until_idle(runner: "Runner", timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while runner.busy or runner.agent.killing:  # noqa: ASYNC110  once, at the end
                await asyncio.sleep(0.01)


def _tls(config: ExecutorConfig, data_dir: str) -> tuple["Tls | None", "Enrollment | None"]:
    """Load the certificates, or join. Raises InvalidArgument if they do not match the advertised address."""
    from tiflow.security.tls import Tls

    security = config.security
    if config.joins:
        from tiflow.exec.net.joining import Enrollment

        enrollment = Enrollment(config, data_dir)
        return enrollment.wait(), enrollment
    tls = Tls.given(security.ca_path, security.cert_path, security.key_path, security.cert_allowed_cn)
    if tls is not None:
        tls.check_process(EXECUTOR, parse_address(config.advertise_addr, "advertise-addr")[0])
    return tls, None


def _name(config: ExecutorConfig, tls: "Tls | None") -> str:
    own = tls.own()[1] if tls else None
    return config.name or (own.name if own and own.kind == EXECUTOR else config.address_name)


def _task_settings(config: ExecutorConfig, data_dir: str, user: task_user.TaskUser | None) -> "Settings":
    from tiflow.exec.worker.main import Settings

    passed = {name: value for name, value in os.environ.items() if any(fnmatchcase(name, p) for p in config.pass_env)}
    return Settings(
        data_dir=data_dir,
        log_bytes_max=config.log_bytes_max,
        result_bytes_max=config.result_bytes_max,
        env=passed | (user.variables if user else {}) | config.env,
        preload=config.worker.preload,
        tasks_max=config.worker.tasks_max,
        growth_bytes_max=config.worker.growth_max.bytes,
        results_url=config.results.store,
    )


@contextlib.asynccontextmanager
async def _served(
    config: ExecutorConfig,
    uid: str,
    data_dir: str,
    runner: "Runner",
    tls: "Tls | None",
    gate: "Gate",
    cgroup_mode: str,
    store: Any,
) -> AsyncIterator[None]:
    """Serve results and logs at `config.addr`."""
    import grpc.aio

    from tiflow.exec.net.server import Server
    from tiflow.rpc.host import host_info
    from tiflow.rpc.server import GuardedServer
    from tiflow.rpc.tiflow_pb2_grpc import add_ExecutorServicer_to_server
    from tiflow.rpc.to_masters import SERVER_OPTIONS
    from tiflow.security.tls import add_port

    server = grpc.aio.server(options=SERVER_OPTIONS)
    service = Server(
        uid,
        config,
        data_dir,
        runner.agent.runs,
        runner.members,
        runner.recent_output,
        runner.ended_attempts,
        runner.read_items,
        partial(
            host_info, tls, data_dir, disk_reserve_bytes=config.retention.disk_reserve.bytes, cgroups=cgroup_mode
        ),
    )
    guarded = GuardedServer(server, gate.admit)
    add_ExecutorServicer_to_server(service, guarded)
    guarded.add_generic_rpc_handlers((store,))
    if not add_port(server, config.addr, tls):
        raise FailedPrecondition(
            f"addr = {config.addr}: is in use by another process, or is not an address of this machine; use another"
            " address (--addr)"
        )
    if config.security.insecure:
        log.warning("security_disabled", reason="anyone who reaches the ports can read results and run code")
    await server.start()
    try:
        yield
    finally:
        await server.stop(grace=0.2)


def _exit_on_bug(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Exit if a callback has raised: the state may be inconsistent. The guardian kills the tasks."""
    if "handle" not in context:  # an asyncio task, whose error is handled where it is awaited
        loop.default_exception_handler(context)
        return
    log.error("callback_failed", message=context["message"], exc_info=context.get("exception"))
    logging_setup.finish()
    os._exit(70)


def _restart_without_guardian(
    runner: "Runner", guardian: GuardianClient, restart: procs.Restart, *, sandboxed: bool
) -> None:
    """Replace this process after the guardian died: nothing would kill the tasks in time when the lease expires."""
    stopping = runner.agent.draining
    log.error("guardian_died", consequence="its tasks are killed and run again", restarts=not stopping)
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, signal.SIG_DFL)
    runner.record_guardian_crash(
        "" if sandboxed else "the guardian of its executor was killed while only this task ran"
    )
    guardian.clean_up_after_crash()
    logging_setup.finish()
    if stopping:
        os._exit(70)
    time.sleep(max(0.0, guardian.started_s + RESTART_S_MIN - time.monotonic()))
    restart()
