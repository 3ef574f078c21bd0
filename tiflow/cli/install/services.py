"""Starts the master and the executor, and waits until they work."""

import os
import pwd
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from cryptography import x509

from tiflow.cli.install import settings
from tiflow.cli.install.host import EXECUTOR, MASTER, Host
from tiflow.client.client import Client
from tiflow.client.connecting.contexts import edit_config, read_config
from tiflow.config.security import OWN_TLS
from tiflow.errors import FailedPrecondition, TiflowError
from tiflow.master.backups.backup_file import SECRET_KEYS, read_keys
from tiflow.security.certificates import principal_of
from tiflow.security.files import write_file
from tiflow.security.service_users import as_user_of
from tiflow.security.tokens import read_token
from tiflow.views.health import can_vote, diagnose

CONTEXT = "local"
WAIT_S = 120.0
CALL_S = 10.0
POLL_S = 0.25


def connect(host: Host) -> Client:
    """Connect as the administrator of this machine's master."""
    config = settings.read_master(host)
    token = read_token(str(host.admin_token), "admin-token")
    # Only the master itself is sure to accept this token, so it comes first.
    masters = list(dict.fromkeys([config.advertise_addr, *settings.masters_of(config)]))
    return Client(masters, token=token, ca_path=config.security.ca_path, timeout=CALL_S)


def restart(host: Host, service: str) -> None:
    """Start or restart a service. systemctl waits while a master hands over, and while an executor drains."""
    host.run("systemctl", "restart", service)


def start_master(host: Host, *, needs_leader: bool = True) -> None:
    restart(host, MASTER)
    wait_for_master(host, needs_leader=needs_leader)


def wait_for_master(host: Host, *, needs_leader: bool = True) -> None:
    def problem() -> str:
        own = settings.read_master(host).advertise_addr
        with connect(host) as client:
            masters = client.admin.raft_status()
        itself = next(one for one in masters if one.address == own)
        if not needs_leader:
            return itself.error
        if trouble := diagnose(masters):
            return trouble
        if not can_vote(itself) or itself.missing:
            return "this master has not caught up with the leader"
        return ""

    wait(host, MASTER, problem)


def missing_voters(host: Host) -> list[str] | None:
    """If the cluster works now, but other masters need this one for a majority, return the ones that cannot vote."""
    own = settings.read_master(host).advertise_addr
    with connect(host) as client:
        masters = client.admin.raft_status()
    others = [one for one in masters if one.address != own]
    down = [one.address for one in others if not can_vote(one)]
    return down if others and not diagnose(masters) and len(others) - len(down) <= len(masters) // 2 else None


def check_other_masters(host: Host) -> None:
    """Raise FailedPrecondition if the cluster works now, but would lose its majority while this master restarts."""
    if (down := missing_voters(host)) is not None:
        raise FailedPrecondition(
            f"restarting this master would stop the cluster, because {', '.join(down)} cannot vote; wait until "
            "`tiflow raft status` shows all masters, and repeat the command"
        )


def find_trouble(host: Host) -> str:
    """Return why the cluster cannot run jobs; "" if it can."""
    with connect(host) as client:
        return diagnose(client.admin.raft_status())


def create_secret_key(host: Host) -> None:
    """Create the key now, so that the first copy of the keys also decrypts all later secrets."""
    name = "default/created-by-the-installer"
    with connect(host) as client:
        client.secrets.put(name, "the first secret of a cluster creates the key")
        client.secrets.delete(name)


def shared_keys(directory: Path) -> dict[Path, bytes]:
    """Return the keys that all masters share. These include the retired keys, which older backups need."""
    keys = read_keys(directory)
    return {path: keys[path] for path in keys if path.is_relative_to(SECRET_KEYS) or path.match(f"{OWN_TLS}/ca*.pem")}


def save_keys(host: Host) -> None:
    """Copy the keys that a restore needs, in the form that `tiflow cluster restore --keys` takes."""
    for path, content in shared_keys(host.master_data).items():
        write_file(host.saved_keys / path, content)
    host.give_to_operator(host.saved_keys)


def has_context(masters: Sequence[str], host: Host) -> bool:
    """Whether root's context is up to date. A context of the same name for another cluster is left alone."""
    context = read_config().contexts.get(CONTEXT)
    if context is None:
        return False
    return context.token_file != str(host.admin_token) or set(context.master_addrs) == set(masters)


def save_context(host: Host) -> None:
    config = settings.read_master(host)
    with edit_config() as document:
        context = document.setdefault("contexts", {}).setdefault(CONTEXT, {})
        context["master-addrs"] = list(settings.masters_of(config))
        context["token-file"] = str(host.admin_token)
        document.setdefault("current-context", CONTEXT)


def has_joined(host: Host) -> bool:
    """Whether the executor has a certificate, or needs no token to get one."""
    if host.read_executor_certificate() is not None:
        return True
    return host.executor_settings.exists() and not settings.read_executor(host).security.token_file


def binding(host: Host) -> tuple[str, ...]:
    """Return the projects that the executor's certificate names."""
    with suppress(ValueError):
        if named := principal_of(x509.load_pem_x509_certificate(host.read_executor_certificate() or b"")):
            return named[1].projects
    return ()


def refuse_bound(host: Host, masters: Sequence[str], token: Callable[[], str]) -> None:
    with Client(masters, token=token(), timeout=CALL_S) as client:
        projects = client.admin.whoami().projects
    if projects:
        raise FailedPrecondition(
            f"the token is bound to {', '.join(projects)}, but {host.master_data} has the keys of all projects; "
            "run this executor on a machine without a master"
        )


def may_need_token(host: Host) -> bool:
    """Whether an executor that has joined earlier asks for a token, or its certificate has expired."""
    certificate = host.read_executor_certificate()
    if not certificate or not settings.read_executor(host).security.token_file:
        return False
    if " token_needed " in host.current_log(EXECUTOR).rpartition(" session_opened ")[2]:
        return True
    try:
        return x509.load_pem_x509_certificate(certificate).not_valid_after_utc.timestamp() < time.time()
    except ValueError:
        return True


def is_revoked(host: Host) -> bool:
    """Whether the masters refuse the executor. Unlike an expiry, this was a decision, which no upgrade may undo."""
    log = host.current_log(EXECUTOR).rpartition(" session_opened ")[2]
    return any(" executor_session_failed " in line and "revoked" in line for line in log.splitlines())


def rejoin_beside_master(host: Host) -> None:
    if find_trouble(host):  # only a leader creates tokens, and the summary explains why there is none
        restart(host, EXECUTOR)
    else:
        join_beside_master(host)


def join_beside_master(host: Host) -> None:
    config = settings.read_executor(host)
    with connect(host) as client:
        token = client.tokens.create_for_executor(config.name or config.address_name)
    join(host, token)


def join(host: Host, token: str) -> None:
    """Start the executor, and wait until it has exchanged the token for a certificate."""

    def problem() -> str:
        return "" if host.read_executor_certificate() != old else "the executor has not received a certificate"

    old = host.read_executor_certificate()
    path = Path(settings.read_executor(host).security.token_file)
    user = pwd.getpwnam(EXECUTOR)
    with as_user_of(path):
        write_file(path, f"{token}\n".encode())
        os.lchown(path, user.pw_uid, user.pw_gid)
    restart(host, EXECUTOR)
    try:
        wait(host, EXECUTOR, problem)
    except FailedPrecondition:
        host.run("systemctl", "stop", EXECUTOR)  # systemd would try a wrong token every second
        raise
    with as_user_of(path):
        path.unlink()
    _wait_for_session(host)


def start_executor(host: Host, *, has_master: bool) -> None:
    restart(host, EXECUTOR)
    if has_master and find_trouble(host):
        return  # there may be no leader until other masters run, which the summary explains
    _wait_for_session(host)


def _wait_for_session(host: Host) -> None:
    # A machine without a master has no token with which to ask the cluster, so the log is the only witness.
    def problem() -> str:
        log = host.current_log(EXECUTOR)
        return "" if " session_opened " in log else "the executor has not connected to a leader"

    log = settings.read_executor(host).log
    if not log.file and log.level in ("debug", "info"):
        wait(host, EXECUTOR, problem)


def run_first_job(host: Host) -> None:
    with connect(host) as client:
        job = client.start({"argv": ["echo", "hello"]})
        with suppress(TimeoutError):
            job.wait(timeout=WAIT_S)
        state = job.info().state
    if state != "succeeded":
        raise FailedPrecondition(f"the first job is {state}; `tiflow job get {job.id}` shows why")


def wait(host: Host, service: str, find_problem: Callable[[], str]) -> None:
    """Wait until there is no problem. Raises FailedPrecondition as soon as the service has exited."""
    deadline_s = time.monotonic() + WAIT_S
    pid = host.property(service, "MainPID")
    while True:
        try:
            problem = find_problem()
        except TiflowError as error:
            problem = str(error)
        if not problem:
            return
        if pid == "0" or host.property(service, "MainPID") != pid:
            raise host.failure(service, f"{service} has exited")
        if time.monotonic() > deadline_s:
            raise host.failure(service, problem)
        time.sleep(POLL_S)
