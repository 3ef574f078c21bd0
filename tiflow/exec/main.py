"""Starts an executor: locks the data directory, sets up the sandbox, and starts the supervisor.

gRPC starts threads and reads variables when it is imported. So this module imports it, and with it `executor.py`,
only after the supervisor has started.
"""

import contextlib
import fcntl
import os
import resource
import time
from collections.abc import Iterator
from pathlib import Path
from random import SystemRandom
from typing import TYPE_CHECKING

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import replace

from tiflow.base.addresses import parse_address
from tiflow.base.files import atomic_writer
from tiflow.base.ids import new_uid
from tiflow.config.executor import ExecutorConfig, check_executor
from tiflow.config.settings import TEMPORARY_WARNING, is_temporary, prepare_data_dir
from tiflow.daemon import eventloop
from tiflow.daemon import log as logging_setup
from tiflow.errors import FailedPrecondition
from tiflow.exec.data import binding
from tiflow.exec.data.copy_detection import location
from tiflow.exec.dev.protocol import DevSettings
from tiflow.exec.linux import capacity, cgroups, gpus, procs
from tiflow.exec.linux.credentials import TaskUser
from tiflow.exec.run.inherited_variables import inherited_by_tasks
from tiflow.exec.sandboxes import confinement
from tiflow.exec.sandboxes.supervisor_client import SupervisorClient
from tiflow.exec.worker.protocol.settings import Settings
from tiflow.security.principal import EXECUTOR
from tiflow.spec.model import BLOCKED_MAX, DEVICE

if TYPE_CHECKING:
    from tiflow.exec.net.joining import Enrollment
    from tiflow.security.tls import Tls

LOCK_S_MAX = 10.0  #: time that an earlier supervisor on the same directory gets to kill its children
#: sockets, pipes and tokens of three worker processes, one of which writes logs; a command needs fewer
FILES_PER_SLOT = 18
FILES_PER_BLOCKED = 6  #: files of a task that waits for other jobs: one worker process or command
OTHER_FILES = 100  #: connections, and results and logs that are read
DATA_MAGIC = "tiflow-executor-1"  #: marks the data directories that tiflow can read

log = structlog.get_logger()


def run(config: ExecutorConfig, config_path: str = "", dev_json: str = "") -> int:
    """Run an executor until SIGTERM or SIGINT. Return the exit code. Raises TiflowError if it cannot run."""
    dev = msgspec.json.decode(dev_json, type=DevSettings) if dev_json else None
    try:
        config = check_executor(config)
        logs = config.log
        with logging_setup.in_background(logs.level, logs.file, logs.file_bytes_max, logs.file_backups):
            return _run(config, config_path, dev)
    except OSError as error:
        raise FailedPrecondition(
            f"data-dir = {config.data_dir}: {error.strerror or error}; check that the disk is healthy and has free "
            "space, then restart this executor"
        ) from error


def _run(config: ExecutorConfig, config_path: str, dev: DevSettings | None) -> int:
    restart = procs.Restart()
    user = confinement.task_user_of(config)
    data_dir = prepare(config.data_dir, private=user is None)
    config.security.check_owners()
    with lock(data_dir) as lock_fd:
        uid = identity(data_dir)
        if is_temporary(data_dir):
            log.warning("data_dir_is_temporary", data_dir=data_dir, reason=TEMPORARY_WARNING)
        confined = confinement.set_up(config, config_path, data_dir)
        settings = _task_settings(config, data_dir, user, dev)  # first: tasks must not inherit gRPC's variables
        _adopt_store_credentials(config)
        # the name includes the location, so that a copy of the data directory cannot clear the original's cgroup
        groups = _cgroups(config, f"{uid}-{location(data_dir)}")
        supervisor = SupervisorClient.start(lock_fd, groups, confined.policy, settings.env)
        try:
            eventloop.prepare_grpc()
            logging_setup.capture_grpc()
            from tiflow.exec import executor

            tls, enrollment = _tls(config, data_dir)
            binding.claim(config, data_dir, binding.Binding.of(tls.own()[1]) if tls else binding.Binding())
            config = replace(config, name=_name(config, tls))
            if enrollment is not None:
                config = replace(config, advertise_addr=enrollment.address)
            machine = capacity.detect()
            slots = config.slots or machine.slots
            _check_open_files(slots)
            devices = _gpus(config)
            startup = executor.Startup(
                config=config,
                uid=uid,
                settings=settings,
                slots=slots,
                resources=machine.resources | config.capacity | devices.resources,
                gpus=devices,
                confinement=confined,
                supervisor=supervisor,
                restart=restart,
                tls=tls,
                enrollment=enrollment,
                is_dev=dev is not None,
            )
            eventloop.run(executor.serve(startup))
            supervisor.set_final_report("")  # the leader knows that this executor has stopped
        finally:
            supervisor.close()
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
                        f"data-dir = {data_dir}: already in use by another executor; stop it, or use another"
                        " directory (--data-dir)"
                    ) from None
                time.sleep(0.05)
        yield fd
    finally:
        os.close(fd)


class _Saved(Struct):
    uid: str
    magic: str  #: DATA_MAGIC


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
            f"data-dir = {data_dir}: was written by an incompatible version of tiflow; start this executor with "
            "an empty directory"
        )
    return saved.uid


def _create_identity(path: Path) -> str:
    uid = new_uid(SystemRandom())
    with atomic_writer(path) as file:
        file.write(msgspec.json.encode(_Saved(uid, DATA_MAGIC)))
    return uid


def _cgroups(config: ExecutorConfig, uid: str) -> cgroups.Cgroups | None:
    """Set up the cgroups of attempts, if possible.

    Raises FailedPrecondition if the configured cgroup is unusable."""
    where = config.limits.cgroup
    if where == "off":
        return None
    try:
        found = cgroups.set_up(where, uid, threads_max=capacity.attempt_threads_max(config.limits.threads))
    except cgroups.Unusable as error:
        if where != "auto":
            raise FailedPrecondition(f'limits.cgroup = {where}: {error}; or set it to "auto" or "off"') from None
        log.info("cgroups_not_used", reason=str(error), instead="limits per process, and process groups")
        return None
    if not found.memory:
        log.info("cgroups_used", path=found.path, memory="limited per process: the memory controller is missing")
        return found
    log.info("cgroups_used", path=found.path)
    return found


def _gpus(config: ExecutorConfig) -> gpus.Gpus:
    """Find the GPUs that this executor offers to tasks. Raises FailedPrecondition."""
    count = config.capacity.get("gpu", 0) // DEVICE
    found = gpus.detect(config.gpus.vendor, config.gpus.named, count, os.environ)
    gpus.prepare_device_files(found)
    if found.devices:
        log.info("gpus_used", devices=",".join(found.devices), detected=len(found.cards))
    return found


def _check_open_files(slots: int) -> None:
    """Raise the limit on open files of this process, and check that it suffices. Tasks keep the original limit,
    because the supervisor was started before."""
    _, most = procs.raise_open_files()
    needed = slots * FILES_PER_SLOT + (slots + BLOCKED_MAX) * FILES_PER_BLOCKED + OTHER_FILES
    if most != resource.RLIM_INFINITY and needed > most:
        raise FailedPrecondition(
            f"slots = {slots}: need {needed} open files, but the limit is {most}; raise the limit (ulimit -Hn), or"
            " lower slots"
        )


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
    if config.name:
        return config.name
    own = tls.own()[1] if tls else None
    if own and own.kind == EXECUTOR:
        return own.name
    return config.address_name


def _adopt_store_credentials(config: ExecutorConfig) -> None:
    """Use the store's credentials in `[env]` unless this process has its own. It reads for tasks that lack s3fs."""
    if config.results.store.startswith("s3") and not os.environ.keys() & {"AWS_ACCESS_KEY_ID", "AWS_PROFILE"}:
        os.environ |= {name: value for name, value in config.env.items() if name.startswith("AWS_")} | os.environ


def _task_settings(config: ExecutorConfig, data_dir: str, user: TaskUser | None, dev: DevSettings | None) -> Settings:
    return Settings(
        data_dir=data_dir,
        log_bytes_max=config.log_size_max.bytes,
        result_bytes_max=config.result_size_max.bytes,
        env=inherited_by_tasks(config, user, dev),
        results_url=config.results.store,
        uploader=procs.tiflow_program("worker.uploader"),
    )
