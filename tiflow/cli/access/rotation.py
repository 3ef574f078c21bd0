"""The steps of `tiflow cert rotate` and `tiflow secret rotate-key`. See decisions/credentials.md.

The commands keep no state. They ask each process which keys it currently uses, so they can be repeated at any time.
"""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING

from tiflow.cli.common.output import echo
from tiflow.errors import FailedPrecondition
from tiflow.rpc.api.access import GetAuthority, ListTokens, RotateSecretKey
from tiflow.rpc.api.cluster import InspectExecutors, InspectMaster, RaftStatus
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security.principal import AUTHORITY_DAYS
from tiflow.security.tls import fingerprints
from tiflow.views.hosts import HostInfo

if TYPE_CHECKING:  # tiflow-client lacks `cryptography`, but must be able to rotate the secret key
    from tiflow.security.certificates import Authority

POLL_S = 1.0
SHOWN_MAX = 20


class Rotation:
    """Checks the processes of a cluster and waits for them. Skips names that match a pattern in `ignored`."""

    def __init__(self, masters: MasterChannel, timeout_s: float | None, ignored: Sequence[str] = ()) -> None:
        self._masters = masters
        self._ignored = ignored
        self._deadline_s = time.monotonic() + (math.inf if timeout_s is None else timeout_s)

    def begin_authority(self, directory: Path, old_directory: Path) -> str:
        """Prepare the files of the new CA, wait until all processes use it, and return its fingerprint."""
        from tiflow.security.certificates import Authority, create_authority

        old = Authority.in_directory(old_directory)
        if not (directory / "ca.pem").exists():
            create_authority(directory, AUTHORITY_DAYS)
        new = Authority.in_directory(directory)
        used = self._masters.call(GetAuthority())
        if new.fingerprint == old.fingerprint or used not in (old.fingerprint, new.fingerprint):
            raise FailedPrecondition(
                f"--from = {old_directory}: must contain the CA that the masters use, and {directory} must not; copy "
                "ca.pem and ca-key.pem from a master into one directory, and use a new directory for the new CA"
            )
        if used == old.fingerprint and not new.cross_certificates:
            new.succeed(old)
        echo(f"install {new.path}, and then {directory / 'ca-key.pem'}, on each master", err=True)
        self._wait(lambda: self._without_certificate(new))
        return new.fingerprint

    def finish_authority(self, directory: Path) -> str:
        """Remove the old CA from the files, wait until no process trusts it, and return the new fingerprint."""
        from tiflow.security.certificates import Authority

        new = Authority.in_directory(directory)
        lagging = [*self._without_certificate(new), *self._locked_out(new)]
        if lagging:
            raise FailedPrecondition(
                f"the old CA is still needed: {_listed(lagging)}. Fix this and try again, or use --ignore to "
                "accept that they are locked out"
            )
        new.drop_predecessor()
        allowed = set(fingerprints(new.reloaded().trusted()))

        def problem(host: HostInfo) -> str:
            if host.authority and allowed.issuperset(host.trusted):
                return ""
            return "still trusts the old CA"

        echo(f"install {new.path} again, on each master and wherever a ca-path points to a copy", err=True)
        self._wait(lambda: self._lagging(self._all_hosts(), problem))
        return new.fingerprint

    def rotate_secret_key(self) -> str:
        """Wait for all masters, rotate the key, wait until the other keys are retired, and return the new id."""
        self._wait(lambda: self._lagging(self._master_hosts(), lambda host: ""))
        key_id, is_complete = "", False
        while not is_complete:
            key_id, is_complete = self._masters.call(RotateSecretKey(key_id))

        def problem(host: HostInfo) -> str:
            others = [f"secret-keys/{id}" for id in host.secret_keys if id != key_id]
            return f"still has {', '.join(others)}" if others else ""

        self._wait(lambda: self._lagging(self._master_hosts(), problem))
        return key_id

    def _without_certificate(self, new: "Authority") -> list[str]:
        def problem(host: HostInfo) -> str:
            if new.fingerprint not in host.trusted:
                return "lacks the new ca.pem"
            if host.authority != new.fingerprint:
                return "has no certificate of the new CA yet"
            return ""

        return self._lagging(self._all_hosts(), problem)

    def _locked_out(self, new: "Authority") -> Iterator[str]:
        """Yield the known clients that would no longer trust the masters once the old CA is retired."""
        tls = self._masters.tls
        if tls is not None and new.fingerprint not in tls.trusted():
            yield f"this command does not trust the new CA (use a new token, or --ca-path {quote(str(new.path))})"
        for token in self._masters.call(ListTokens()):
            is_old = token.state == "valid" and token.authority not in ("", new.fingerprint)
            if is_old and not self._is_ignored(token.name):
                yield f"token {token.id} of {token.name} names the old CA (replace it, and revoke it)"

    def _master_hosts(self) -> Iterator[tuple[str, HostInfo]]:
        for master in self._masters.call(RaftStatus(all=True)):
            yield "master", self._masters.call(InspectMaster(master.address))

    def _all_hosts(self) -> Iterator[tuple[str, HostInfo]]:
        yield from self._master_hosts()
        after = ""
        while page := self._masters.call(InspectExecutors(after)):
            for host in page:
                yield "executor", host
            after = page[-1].name

    def _lagging(self, hosts: Iterator[tuple[str, HostInfo]], problem: Callable[[HostInfo], str]) -> list[str]:
        lagging = []
        for kind, host in hosts:
            reason = "does not answer" if host.error else problem(host)
            if reason and not self._is_ignored(host.name):
                lagging.append(f"{kind} {host.name} {reason}")
        return lagging

    def _is_ignored(self, name: str) -> bool:
        return any(fnmatchcase(name, pattern) for pattern in self._ignored)

    def _wait(self, find_lagging: Callable[[], list[str]]) -> None:
        shown: list[str] = []
        while lagging := find_lagging():
            if time.monotonic() >= self._deadline_s:
                raise FailedPrecondition(f"timed out: {_listed(lagging)}. Run this command again to continue")
            if lagging != shown:
                echo(f"waiting: {_listed(lagging)}", err=True)
                shown = lagging
            time.sleep(POLL_S)


def _listed(lagging: Sequence[str]) -> str:
    text = "; ".join(lagging[:SHOWN_MAX])
    if len(lagging) > SHOWN_MAX:
        text += f"; and {len(lagging) - SHOWN_MAX} more"
    return text
