"""Decides which steps a machine needs. Planning only reads, so every refusal comes before the first change."""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tiflow import __version__
from tiflow.base.addresses import address_host, address_port, format_address, is_loopback, is_wildcard
from tiflow.cli.install import accounts, backups, growth, services, settings
from tiflow.cli.install.host import (
    BACKUPS,
    EXECUTOR,
    EXECUTOR_PORT,
    HTTP_PORT,
    MASTER,
    MASTER_PORT,
    PROGRAM,
    RAFT_PORT,
    SHUTDOWN,
    TASK_USER,
    Host,
)
from tiflow.cli.install.replacement import Replacement
from tiflow.cli.install.units import Unit, has_port_rules, install_port_rules
from tiflow.config.master import load_master
from tiflow.config.security import OWN_TLS, has_own_authority
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.exec.linux import task_user
from tiflow.master.backups.backup_file import SECRET_KEYS
from tiflow.security.files import controlling_user
from tiflow.security.service_users import as_user_of

SINGLE, MASTERS, JOIN, EXECUTOR_ONLY, UPGRADE = "--single", "--masters", "--join", "--executor", "--upgrade"
REPLACE = "--replace-master"


@dataclass(frozen=True)
class Request:
    role: str  #: one of the options above
    units: Path  #: the directory with the systemd units of this release
    masters: tuple[str, ...] = ()  #: with --masters, --replace-master and --executor, as HOST:PORT
    join_file: Path = Path()
    address: str = ""  #: the host name or IP address of this machine; "": find it
    task_user: str = ""  #: the account for the tasks of the project `default`; "": keep it
    keys: Path | None = None  #: with --replace-master or --restore; None: tiflow-keys in the operator's home
    name: str = ""  #: the name under which an executor joins; "": the name in its token
    backup_to: str = ""  #: the destination of the backups; "": keep it
    restore: str = ""  #: with --single, the backup from which the master's data is created
    allow_loss: bool = False  #: whether that backup may lack data or keys
    read_token: Callable[[], str] = str  #: returns the token of an executor; may prompt for it
    has_token: Callable[[], bool] = bool  #: whether a token was passed in a file or a pipe


class Step(NamedTuple):
    text: str  #: an imperative, so that it reads well in a dry run, too
    run: Callable[[], object]


class Plan:
    """The steps that give a machine its role. Raises TiflowError if the role does not fit the machine."""

    def __init__(self, request: Request, host: Host) -> None:
        self._request, self._host = request, host
        _check_directories(host)
        self.steps: list[Step] = []
        self.warnings: list[str] = []
        self._present = [one for one in (MASTER, EXECUTOR) if host.is_enabled(one) or host.is_active(one)]
        self.services = self._choose_services()
        self._has_both = self.services == [MASTER, EXECUTOR]
        self._members = growth.count_members(host)
        self._config = None
        if MASTER in self.services and host.master_settings.exists():
            self._config = settings.read_master(host)
        #: whether an interrupted run has already replaced the data of the single master
        self._is_converted = host.move.exists() and self._members != 1
        self.masters = self._choose_masters()
        #: whether this master becomes the first of several, so that the cluster then waits for the others
        self.grows = request.role == MASTERS and (self._is_converted or not self._has_peers())
        #: whether the plan stops a cluster that already exists
        self.stops_cluster = self.grows and self._members == 1
        self._check_binding()
        self._check_role()
        self._check_task_user()
        self._check_ports()
        self._check_address()
        self._replacement = self._prepare_replacement()

        self._add_accounts()
        self._add_backups()
        self._add_units()
        self._add_settings()
        if self._has_both and not has_port_rules(host):
            self._add("keep tasks off the master's ports, if systemd supports that", install_port_rules)
        self._add_enabling()
        if self._replacement is not None:
            self._add_replacement(self._replacement)
        elif MASTER in self.services and not self._is_converted:
            self._add_master()
        if request.role == REPLACE:
            self._add("wait until this master has copied the cluster's data", services.wait_for_master)
        if self._needs_join_file() or self._replacement is not None:
            self._add("check that the master can write backups", backups.probe_inherited, self.warnings)
        if EXECUTOR in self.services and not self._is_converted and not request.restore:
            self._add_executor()
        if self.grows:
            self._add_growth()
        if MASTER in self.services and not services.has_context(self.masters, host):
            self._add(f"connect root's commands to the cluster (context {services.CONTEXT})", services.save_context)

    def _add(self, text: str, action: Callable[..., object], *args: object) -> None:
        self.steps.append(Step(text, partial(action, self._host, *args)))

    def _choose_services(self) -> list[str]:
        """Return the services to run. A new master gets an executor, which stays off once it is disabled."""
        role = self._request.role
        wanted = set(self._present)
        if role == EXECUTOR_ONLY:
            wanted.add(EXECUTOR)
        elif role != UPGRADE:
            wanted |= {MASTER} if wanted else {MASTER, EXECUTOR}
        if not wanted:
            raise FailedPrecondition(
                f"--upgrade: neither {MASTER} nor {EXECUTOR} is enabled; to set up this machine, use --single"
            )
        return sorted(wanted, key=(MASTER, EXECUTOR).index)

    def _has_peers(self) -> bool:
        if self._config is None:  # the data may come from `tiflow cluster restore`
            return self._members > 1
        return len(self._config.raft.peers) > 1

    def _has_authority(self) -> bool:
        with as_user_of(self._host.master_data):
            return has_own_authority(str(self._host.master_data))

    def _needs_join_file(self) -> bool:
        return self._request.role == JOIN and not (self._members and self._config)

    def _choose_masters(self) -> tuple[str, ...]:
        if self._request.masters:
            return self._request.masters
        if self._needs_join_file():
            return growth.peers_in(self._request.join_file)
        if self._config is not None:
            return settings.masters_of(self._config)
        if self._request.role == SINGLE:
            return (format_address(self._own_host(), MASTER_PORT),)
        return settings.read_executor(self._host).join

    def _own_host(self) -> str:
        if self._config is not None:
            return address_host(self._config.advertise_addr)
        if self._request.role in (MASTERS, JOIN, REPLACE):
            return address_host(self._own_address())
        host = self._request.address or self._host.default_address()
        if not host:
            raise FailedPrecondition(
                "this machine has no default route, so its address is unknown; add --address with a permanent IP "
                "address or host name of this machine"
            )
        return host

    def _own_address(self) -> str:
        """Return the address of this machine's master."""
        if self._config is not None:
            return self._config.advertise_addr
        given = self._request.address
        if given or len(self.masters) == 1:
            own = [one for one in self.masters if given in ("", address_host(one))]
        else:
            own = [one for one in self.masters if self._host.can_listen(address_host(one))]
        if len(own) != 1:
            raise InvalidArgument(
                f"cannot tell which of the masters {', '.join(self.masters)} is this machine; run the command on one "
                "of them, or name its host with --address"
            )
        return own[0]

    def _check_role(self) -> None:
        role, config, host = self._request.role, self._config, self._host
        if self._is_converted and role != MASTERS:
            raise FailedPrecondition(f"{host.move}: growing was interrupted; repeat the command with --masters")
        if role == JOIN and self._members == 1:
            raise FailedPrecondition(
                f"--join: this machine runs a cluster of its own; if you do not need its jobs, stop {MASTER} and "
                f"{EXECUTOR}, and move {host.master_data.parent} and {host.master_settings.parent} away"
            )
        if role == JOIN and growth.is_for_another_cluster(host, self._request.join_file):
            raise FailedPrecondition(
                f"--join: this machine's master belongs to another cluster than {self._request.join_file}, such as "
                f"the cluster before a restore; if you do not need that cluster, stop {MASTER}, and move "
                f"{host.master_data} and {host.master_settings} away"
            )
        if role == SINGLE and self._has_peers():
            raise FailedPrecondition("--single: this master is one of several; use --upgrade or --masters instead")
        if config is not None and role != UPGRADE:
            self._check_master_settings()
        if self.grows:
            self._check_growth()
        if EXECUTOR in self.services and host.executor_settings.exists():
            self._check_executor_settings()

    def _check_binding(self) -> None:
        """Root can read a master's keys, so a binding would promise nothing on a master's machine."""
        request, host = self._request, self._host
        is_kept = request.role == UPGRADE and self._has_both and not services.may_need_token(host)
        if self._has_both and not is_kept and (projects := services.binding(host)):
            raise FailedPrecondition(
                f"this machine's executor is bound to {', '.join(projects)}, but a master has the keys of all "
                "projects; run the master on another machine"
            )
        if request.role != EXECUTOR_ONLY or not (self._has_both or self._members):
            return
        if request.has_token() if self._has_both else self._executor_joins():  # a running master creates the token
            self._add("check that the token is not bound", services.refuse_bound, self.masters, request.read_token)

    def _check_task_user(self) -> None:
        if not self._request.task_user:
            return
        accounts.check_task_user(self._host, self._request.task_user)
        if warning := task_user.warning_about(self._request.task_user):
            self.warnings.append(warning)
        if EXECUTOR not in self.services or self._is_converted:
            raise FailedPrecondition("--task-user: this machine runs no executor now; omit the option")

    def _check_executor_settings(self) -> None:
        join = settings.read_executor(self._host).join  # invalid settings must not surface only after a restart
        settings.check_executor_unit(self._host)
        is_new_role = self._request.role == EXECUTOR_ONLY or self.services != self._present
        if is_new_role and set(join).isdisjoint(self.masters):
            raise FailedPrecondition(
                f"{self._host.executor_settings}: join = {', '.join(join)}, but the masters are "
                f"{', '.join(self.masters)}; correct the file, or move it away"
            )

    def _check_master_settings(self) -> None:
        config, request, path = self._config, self._request, self._host.master_settings
        assert config is not None
        existing = settings.masters_of(config)
        must_match = request.role in (JOIN, REPLACE) or (request.role == MASTERS and self._has_peers())
        if must_match and set(existing) != set(self.masters):
            raise FailedPrecondition(
                f"{path}: has the masters {', '.join(existing)}, and not {', '.join(self.masters)}; to change one "
                f"address, run {REPLACE} on the new machine once the other masters run. For other changes, follow "
                '"Move the cluster" in the runbooks'
            )
        has_keys = config.security.ca_path or self._has_authority()
        if request.role == MASTERS and self._has_peers() and not (has_keys or config.security.insecure):
            raise FailedPrecondition(
                f"{self._host.master_data}: lacks the cluster's CA; if the data is lost, use {REPLACE}"
            )
        if request.address not in ("", address_host(config.advertise_addr)):
            raise FailedPrecondition(
                f"--address = {request.address}: {path} has advertise-addr = {config.advertise_addr}, and existing "
                "settings are kept; omit the option"
            )
        identity = self._host.master_identity()
        if identity is not None and self._members == 1 and identity.name != config.name:
            raise FailedPrecondition(
                f"{path}: the master could not start again, because its data belongs to {identity.name}; restore the "
                'old `name` and `advertise-addr`, or follow "Move the cluster" in the runbooks'
            )
        if MASTER not in self._present and is_loopback(address_host(config.addr)):
            raise FailedPrecondition(
                f"{path}: addr = {config.addr} accepts only this machine, so the master would have no TLS; listen on "
                "0.0.0.0, or move the file away"
            )

    def _check_growth(self) -> None:
        listed, config = ",".join(self.masters), self._config
        if len(self.masters) == 1:
            raise InvalidArgument(f"--masters = {listed}: must list 3, 5 or 7 masters; for one master, use --single")
        for host in map(address_host, self.masters):
            if is_loopback(host) or is_wildcard(host):
                raise InvalidArgument(
                    f"--masters = {listed}: other machines cannot reach {host}; use its real address"
                )
        load_master(None, addr=self._own_address(), peers=self.masters, insecure=True)  # checks the list
        if config is None or self._is_converted:
            return
        old = Path(f"{self._host.master_data}.old")
        if os.path.lexists(old):
            raise FailedPrecondition(f"{old}: already exists; move it away")
        lacks_authority = self._members and not self._has_authority()
        if config.security.ca_path or config.security.insecure or lacks_authority:
            raise FailedPrecondition(
                '--masters: needs a master that has created its own CA; follow "Move the cluster" in the runbooks'
            )

    def _check_ports(self) -> None:
        ports = []
        if MASTER in self.services and self._config is None:
            ports += [address_port(self._own_address()), HTTP_PORT]
        if self.grows or (self._request.role in (JOIN, REPLACE) and self._config is None):
            ports += [] if self._has_peers() else [RAFT_PORT]
        if EXECUTOR in self.services and not self._host.executor_settings.exists():
            ports.append(EXECUTOR_PORT)
        for port in ports:
            if not self._host.can_listen("0.0.0.0", port):
                raise FailedPrecondition(
                    f"the port {port} is in use; stop the program that `ss -ltnp sport = :{port}` shows, such as "
                    "`tiflow dev`"
                )

    def _check_address(self) -> None:
        """A master's data is bound to its first address, so a wrong address is hard to correct later."""
        given = self._request.address
        if not given or MASTER not in self.services or self._config is not None:
            return
        port = address_port(self._own_address())
        if not self._host.is_reached_at(given, port):
            raise FailedPrecondition(
                f"--address = {given}: a connection to its port {port} does not arrive at this machine; correct the "
                "address, or let this machine itself through the firewall"
            )

    def _prepare_replacement(self) -> Replacement | None:
        host = self._host
        if self._request.role != REPLACE:
            return None
        if not self._members:
            return Replacement(host, self._request.keys or host.saved_keys, self.masters, self._own_address())
        if not host.is_active(MASTER):
            raise FailedPrecondition(
                f"{host.master_data}: has data, but a master must never start from an old copy; move the directory "
                "away. If the data is the master's latest, use --masters instead"
            )
        return None  # an earlier run has made this master a member

    def _add_replacement(self, replacement: Replacement) -> None:
        # This master starts first, so that settings that do not work here leave the other masters alone.
        self._add(f"start {MASTER} without data", partial(services.start_master, needs_leader=False))
        for other, lost in replacement.outdated.items():
            self._add(
                f"restart the master {other} with this machine in place of {lost}", replacement.introduce, other
            )

    def _add_accounts(self) -> None:
        host = self._host
        missing = [user for user in (MASTER, EXECUTOR, TASK_USER) if not host.has_user(user)]
        if missing:
            self._add(f"create the users {', '.join(missing)}", accounts.create, missing)
        if accounts.is_task_user_open(host):
            self._add(
                f"make the home of {TASK_USER} private, and block its logins and mail", accounts.close_task_user
            )
        if not os.path.lexists(host.link):
            self._add(f"link {host.link} to the current version", _link_program)
        elif not host.link.is_symlink() or os.readlink(host.link) != PROGRAM:
            self.warnings.append(f"{host.link} is another program, and was kept; use {PROGRAM} instead")
        wants_backups = self._config is None or BACKUPS in (self._config.backup.to, self._request.backup_to)
        if MASTER in self.services and wants_backups and not host.backups.exists():
            self._add(f"create {host.backups} for the hourly backups", _create_backups)

    def _add_backups(self) -> None:
        """Add the steps that use the store. They come early, so that no service has changed if they fail."""
        request, host = self._request, self._host
        if backups.has_open_variables(host):
            self._add(f"make {host.master_variables} private", backups.close_variables)
        if request.backup_to or request.restore:
            backups.check_variables(host)
        if request.backup_to:
            if MASTER not in self.services or self._is_converted:
                raise FailedPrecondition("--backup-to: this machine runs no master now; omit the option")
            backups.check_destination(host, request.backup_to)
            self._add(f"check that the master can write to {request.backup_to}", backups.probe, request.backup_to)
        self._check_backup_keys()
        if request.restore:
            keys, own = request.keys or host.saved_keys, self._own_address()
            backups.check_restore(host, keys)
            self._add("restore the backup", backups.restore, request.restore, keys, own, request.allow_loss)

    def _check_backup_keys(self) -> None:
        """Refuse to put tasks beside a bucket that they could read. If they are there already, only warn."""
        old = self._config.backup.to if self._config else ""
        to = self._request.backup_to or old
        if not (self._has_both and (problem := backups.why_tasks_can_read(self._host, to))):
            return
        is_new_cluster = not self._members and self._request.role in (SINGLE, MASTERS)
        if to != old or is_new_cluster or self._present == [MASTER]:
            raise FailedPrecondition(problem)
        self.warnings.append(problem)

    def _add_units(self) -> None:
        units = [Unit(self._host, self._request.units, service) for service in self.services]
        if EXECUTOR in self.services:
            units.append(Unit(self._host, self._request.units, SHUTDOWN))
        outdated = [unit for unit in units if not unit.is_current()]
        if outdated:
            names = ", ".join(f"{unit.service}.service" for unit in outdated)
            self._add(f"install {names}", _install_units, outdated, self._present)
        for unit in filter(Unit.has_edited_copy, units):
            self.warnings.append(
                f"{unit.copy} has your changes, so it was kept, and hides the unit of this release; delete it, and "
                f"make your changes with `systemctl edit {unit.service}`"
            )

    def _add_settings(self) -> None:
        host = self._host
        if self._needs_join_file():
            file = self._request.join_file
            self._add(f"take the cluster's keys and settings from {file}", growth.join, file, self._own_address())
        elif self._replacement is not None:
            if self._config is None:
                self._add("copy the settings of another master", self._replacement.copy_settings)
            keys = self._request.keys or host.saved_keys
            self._add(f"take the cluster's keys from {keys}", growth.copy_keys, keys)
        elif MASTER in self.services and self._config is None:
            text = settings.new_master(self._own_address())
            if self._has_peers():
                text = settings.with_peers(text, self.masters)
            self._add_file(host.master_settings, text, MASTER)
        if EXECUTOR in self.services and not host.executor_settings.exists():
            masters = [self._own_address()] if self.grows else self.masters
            self._add_file(host.executor_settings, settings.new_executor(host, self._own_host(), masters), EXECUTOR)

    def _add_file(self, path: Path, text: str, group: str) -> None:
        self.steps.append(Step(f"write {path}", partial(settings.write, path, text, group)))

    def _add_enabling(self) -> None:
        new = [service for service in self.services if service not in self._present]
        if new:
            self._add(f"enable {' and '.join(new)} at boot", _enable_new, new)

    def _start_text(self, service: str) -> str:
        """Return the text of the step that brings a service to this version; "" if it already runs this version."""
        if not self._host.is_active(service):
            return f"start {service}"
        if not self._host.runs_this_version(service):
            return f"restart {service} with {__version__}"
        return ""

    def _add_master(self) -> None:
        host = self._host
        text = f"start {MASTER}" if self._needs_join_file() else self._start_text(MASTER)
        to = self._request.backup_to
        if to and not backups.is_in_use(host, to):
            self._add(f"send the backups to {to}", backups.set_destination, to)
            text = f"start {MASTER}"
        if text and self._has_peers() and self._members and host.is_active(MASTER):
            services.check_other_masters(host)
        if text:
            # A master that was down may be the first of several to return.
            is_returning = self._has_peers() and self._members > 0 and not host.is_active(MASTER)
            needs_leader = not is_returning or self._executor_joins()
            self._add(text, partial(services.start_master, needs_leader=needs_leader))
        # Only a new cluster gets a key, so that an upgrade changes no data.
        is_new = not self._request.restore and (not self._members or self._executor_joins())
        if self._request.role in (SINGLE, MASTERS) and is_new and not self._has_peers():
            keys = services.shared_keys(host.master_data)
            if not any(path.is_relative_to(SECRET_KEYS) for path in keys):
                self._add("create the key that encrypts secrets", services.create_secret_key)
            self._add_saving_keys(keys)

    def _add_saving_keys(self, keys: dict[Path, bytes]) -> None:
        path = self._host.saved_keys
        authority = Path(OWN_TLS, "ca.pem")
        if (path / authority).exists() and (path / authority).read_bytes() != keys.get(authority):
            raise FailedPrecondition(f"{path}: has the keys of an earlier cluster; move it away")
        self._add(f"copy the keys to {path}", services.save_keys)

    def _executor_joins(self) -> bool:
        return EXECUTOR in self.services and not services.has_joined(self._host)

    def _changes_task_user(self) -> bool:
        name = self._request.task_user
        if name and self._host.executor_settings.exists():
            return settings.read_executor(self._host).sandbox.users.get("default") != name
        return bool(name)

    def _add_executor(self) -> None:
        text = self._start_text(EXECUTOR)
        if self._changes_task_user():
            name = self._request.task_user
            self._add(f"stop {EXECUTOR}, and let the project default run as {name}", settings.set_task_user, name)
            text = f"start {EXECUTOR}"
        rejoins = self._host.executor_settings.exists() and services.may_need_token(self._host)
        if rejoins and MASTER in self.services:
            self._add(f"start {EXECUTOR}, and renew its certificate", services.rejoin_beside_master)
            return
        takes_token = self._request.role == EXECUTOR_ONLY
        if not (self._executor_joins() or (takes_token and (rejoins or services.is_revoked(self._host)))):
            if text:
                self._add(text, partial(services.start_executor, has_master=MASTER in self.services))
            return
        text = f"start {EXECUTOR}, and get its certificate"
        if MASTER in self.services:
            self._add(text, services.join_beside_master)
            self._add("run a first job", services.run_first_job)
        elif self._request.role == EXECUTOR_ONLY:
            if name := self._request.name:
                self._add(f"name the executor {name}", settings.set_executor_name, name)
            self._add(text, services.join, self._request.read_token())
        else:
            raise FailedPrecondition("--upgrade: this executor has not joined a cluster yet; use --executor instead")

    def _add_growth(self) -> None:
        host, peers = self._host, self.masters
        text = f"stop the services, and convert the data for {len(peers)} masters"
        self._add(text, growth.convert, peers, self.services)
        self._add("add the other masters to the settings", growth.add_peers, peers)
        self._add(f"write {host.join_file} for the other masters", growth.write_join_file)
        self._add(f"start {MASTER}", partial(services.start_master, needs_leader=False))
        if EXECUTOR in self.services:
            self._add(f"start {EXECUTOR}", services.restart, EXECUTOR)


def _check_directories(host: Host) -> None:
    """Check the places in which the installer works as root."""
    for path in (host.master_settings, host.executor_settings, host.move):
        if user := controlling_user(path):
            raise FailedPrecondition(f"{path}: {user.pw_name} could replace this path; give its directory to root")


def _link_program(host: Host) -> None:
    host.link.parent.mkdir(parents=True, exist_ok=True)
    host.link.symlink_to(PROGRAM)


def _create_backups(host: Host) -> None:
    host.run("install", "--directory", f"--owner={MASTER}", f"--group={MASTER}", "--mode=0700", host.backups)


def _install_units(host: Host, units: Sequence[Unit], present: Sequence[str]) -> None:
    enabled = [service for service in present if host.is_enabled(service)]
    for unit in units:
        unit.install()
    host.run("systemctl", "daemon-reload")
    if enabled:
        _enable(host, enabled)  # their links may point to a copy that is gone


def _enable_new(host: Host, names: Sequence[str]) -> None:
    for service, path in ((MASTER, host.master_settings), (EXECUTOR, host.executor_settings)):
        if service in names:  # the operator may have written the file before the service's group existed
            host.run("chgrp", service, path)
            host.run("chmod", "g+r", path)
    _enable(host, names)


def _enable(host: Host, names: Sequence[str]) -> None:
    host.run("systemctl", "enable", "--force", *names)
