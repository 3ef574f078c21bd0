"""Puts this machine in the place of a lost master.

The new master always starts without data, so Raft's own rules for a lost disk and a new address keep the cluster safe
(`tiflow.raft.storage.roster`), whatever the installer does. The installer only brings the settings in line.

The key of the CA lets the installer act as a master. It copies the settings of a remaining master, and asks each
remaining master to list the new address. A master cannot write to /etc, so it saves the new peers in its data
directory and exits. Before systemd starts it again, the unit runs this module as root, which updates the settings.
"""

import os
import pwd
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar

from tiflow.cli.install import growth, services, settings
from tiflow.cli.install.host import MASTER, Host
from tiflow.client.client import Client
from tiflow.config.master import NEW_PEERS_FILE, load_master
from tiflow.config.security import OWN_TLS, has_own_authority
from tiflow.errors import FailedPrecondition, InvalidArgument, TiflowError
from tiflow.rpc.api.cluster import SHARED_VARIABLES, RaftStatus, ReadMasterSettings, ReplacePeer
from tiflow.rpc.api.request import Request
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security import certificates, principal
from tiflow.security.files import write_file
from tiflow.security.service_users import as_user_of
from tiflow.security.tls import Tls
from tiflow.views.health import can_vote, leader_of
from tiflow.views.records import MasterInfo

T = TypeVar("T")


class Replacement:
    """Asks the remaining masters, and raises TiflowError if the master at `own` cannot join them."""

    def __init__(self, host: Host, keys: Path, masters: Sequence[str], own: str) -> None:
        load_master(None, addr=own, peers=masters, insecure=True)  # checks the list
        if len(masters) == 1:
            raise InvalidArgument(f"--replace-master = {own}: must list all masters; a single one needs a restore")
        if not has_own_authority(str(keys)):
            raise InvalidArgument(f"--keys = {keys}: lacks the cluster's CA; name a copy of tiflow-keys")
        self._keys, self._masters, self._own = keys, masters, own
        self._others = [one for one in masters if one != own]
        #: by remaining master, the address that it still lists instead of this machine
        self.outdated = {}
        for other in self._others:
            lost = find_lost(self._view_of(other), self._others, own, runs_here=host.is_active(MASTER))
            if lost != own:
                self.outdated[other] = lost
            self._files, self._variables = self._ask(other, ReadMasterSettings())  # each master may refuse
        self.settings = settings.for_another_master(self._files.pop(host.master_settings.name), own)
        self.settings = settings.with_new_peer(self.settings, self._others, own)

    def copy_settings(self, host: Host) -> None:
        """Write the settings and the files that they need. Existing files are kept."""
        host.master_settings.parent.mkdir(parents=True, exist_ok=True)
        for name, text in self._files.items():
            path = host.master_settings.with_name(name)
            is_for_units = path.suffix in (".env", ".toml")  # root uses these, so a master must not choose them
            if not (is_for_units or path.exists()):
                settings.write(path, text, MASTER)
        lines = []
        for name in filter(SHARED_VARIABLES.fullmatch, self._variables):
            escaped = re.sub(r'["\\]', r"\\\g<0>", self._variables[name])
            lines.append(f'{name}="{escaped}"\n')
        if lines:
            write_file(host.master_variables, "".join(lines).encode(), replaces=False)
        settings.write(host.master_settings, self.settings, MASTER)

    def introduce(self, host: Host, other: str) -> None:
        """Restart a remaining master with this machine among its peers, and wait until there is a leader again."""

        def problem() -> str:
            view = self._ask(other, RaftStatus(all=True))
            if all(one.address != self._own for one in view):
                return f"{other} has not restarted with the new peers; see its own log"
            return "" if leader_of(view) else "the remaining masters have no leader"

        # Of three masters, only one runs during the restart.
        with (
            self._certificate() as (ca, cert, key),
            Client(self._others, ca_path=ca, cert_path=cert, key_path=key) as client,
        ):
            client.admin.hold(services.WAIT_S, new_masters=self._masters)
        self._ask(other, ReplacePeer(self.outdated[other], self._own))
        services.wait(host, MASTER, problem)

    def _view_of(self, other: str) -> tuple[MasterInfo, ...]:
        try:
            return self._ask(other, RaftStatus(all=True))
        except TiflowError as error:
            raise FailedPrecondition(
                f"all other masters must run and accept the keys in {self._keys}, but {other} does not ({error}). "
                'If most masters are gone, follow "A majority of the masters is lost" in the runbooks'
            ) from None

    def _ask(self, other: str, request: Request[T]) -> T:
        with self._certificate() as paths, MasterChannel([other], services.CALL_S, tls=Tls(*paths)) as channel:
            return channel.call(request)

    @contextmanager
    def _certificate(self) -> Iterator[certificates.Paths]:
        with as_user_of(self._keys):
            authority = certificates.Authority.in_directory(self._keys / OWN_TLS)
        with TemporaryDirectory() as scratch:
            yield authority.issue(Path(scratch), "install", principal.Principal(principal.MASTER, "install"), (), 1)


def find_lost(view: Sequence[MasterInfo], others: Sequence[str], own: str, *, runs_here: bool) -> str:
    """Return the address of the master to replace, given all masters as one of the `others` sees them."""
    rest = [one for one in view if one.address not in others]
    if len(rest) != 1 or len(view) != len(others) + 1:
        listed = ",".join(one.address for one in view)
        raise InvalidArgument(f"--replace-master: the masters are {listed}; change only the lost master's address")
    (lost,) = rest
    # This comes first, because removing the running master that a wrong list omits would stop the cluster.
    for one in view:
        if one is not lost and not one.reachable:
            raise FailedPrecondition(
                f"--replace-master: the master {one.address} does not answer; if that is the lost master, list this "
                "machine in its place. Otherwise, start it"
            )
    if lost.reachable and not (runs_here and lost.address == own):
        raise FailedPrecondition(f"the master {lost.address} is still running; run `install.sh uninstall` there")
    if leader_of(view) is None or not all(can_vote(one) for one in view if one is not lost):
        raise FailedPrecondition(
            "the remaining masters need a leader, and all of them must be able to vote; see `tiflow status`"
        )
    return lost.address


def apply_new_peers(host: Host) -> None:
    """Put the peers that this machine's master has saved into all settings of the machine."""
    path = host.master_data / NEW_PEERS_FILE
    try:
        with as_user_of(path):
            peers = path.read_text()
        config = load_master(str(host.master_settings), data_dir=str(host.master_data), peers=peers)
        growth.add_peers(host, config.raft.peers)
        if not services.has_context(config.raft.addresses, host):
            services.save_context(host)
    finally:
        with as_user_of(path):
            path.unlink()


if __name__ == "__main__":
    os.environ["HOME"] = pwd.getpwuid(0).pw_dir  # the unit sets the home and the umask of the master
    os.umask(0o022)
    apply_new_peers(Host())
