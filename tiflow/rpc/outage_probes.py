"""What a client remembers about an outage of the masters, so that its requests fail quickly.

During an outage, a request is not sent, because the outcome of a write could remain unknown. It probes all masters
with a read instead, and proceeds as soon as a leader answers. All threads share the probes. A probe continues in the
background after its requests have failed, so a slow leader ends the outage too.
"""

import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import NamedTuple

from tiflow.base.threads import OwnThread
from tiflow.rpc.pending import Pause, Waiting

PROBE_WAIT_S = 1.0  #: requests wait for a probe until it has this age
POLL_S = 0.005
RECHECK_S = 5.0


class _Probe(NamedTuple):
    pid: int  #: a forked child inherits the outage, but not the threads of the probes
    began_s: float


class Outage:
    """Thread-safe without a lock, which could be held during a fork, or block all greenlets."""

    def __init__(self, cause: str) -> None:
        self.cause = cause
        self._is_over = False
        self._probes: dict[str, _Probe] = {}  #: the running probes, by address
        self._unreported = [True]

    def claim_warning(self) -> bool:
        """Return True to only one of the requests that wait."""
        try:
            return self._unreported.pop()
        except IndexError:
            return False

    def is_over(self, addresses: Iterable[str], reaches_leader: Callable[[str], bool]) -> Waiting[bool]:
        """Probe the masters, and return within PROBE_WAIT_S."""
        awaited = {address: self._probe_of(address, reaches_leader) for address in addresses}
        for address, probe in awaited.items():
            until_s = probe.began_s + PROBE_WAIT_S
            while not self._is_over and self._probes.get(address) is probe and time.monotonic() < until_s:
                pause = Pause(POLL_S)
                yield pause
                time.sleep(pause.left_s)
        return self._is_over

    def _probe_of(self, address: str, reaches_leader: Callable[[str], bool]) -> _Probe:
        def run() -> None:
            try:
                if reaches_leader(address):
                    self._is_over = True
            finally:
                self._probes.pop(address, None)

        new = _Probe(os.getpid(), time.monotonic())
        probe = self._probes.setdefault(address, new)
        if probe is not new and probe.pid == new.pid:
            return probe
        self._probes[address] = new
        try:
            OwnThread(target=run, name="tiflow-probe", daemon=True).start()
        except RuntimeError:  # no thread can be started, for example while the program exits
            run()
        return new


def keep_probing(probe: Callable[[], bool]) -> None:
    """Repeat `probe` in a thread until it returns False.

    Otherwise an idle client would miss the end of an outage, and its requests would fail in a later election.
    """

    def run() -> None:
        time.sleep(RECHECK_S)
        while probe():
            time.sleep(RECHECK_S)

    with suppress(RuntimeError):  # no thread can be started
        OwnThread(target=run, name="tiflow-outage", daemon=True).start()
