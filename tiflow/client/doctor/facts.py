"""Gathers facts about a cluster. All requests have short timeouts, and errors are recorded as facts too."""

import socket
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, TypeVar

from msgspec import Struct

from tiflow.base.clock import proven_offset_ms
from tiflow.base.values import address_host, address_port, format_address, is_local_address
from tiflow.client.doctor.machine import Machine
from tiflow.errors import PermissionDenied, TiflowError, Unauthenticated, Unavailable
from tiflow.rpc import api
from tiflow.rpc.host import host_info
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security.principal import Principal
from tiflow.views.diagnosis import HostInfo
from tiflow.views.overview import Overview
from tiflow.views.records import ExecutorInfo, MasterInfo

CONTACT_S = 3.0  #: time limit for a master's own status
ANSWER_S = 5.0  #: time limit for requests that a master forwards
PORT_S = 1.0
EXECUTOR_PORTS_MAX = 20  #: a sample is enough, because masters relay for a client that cannot reach executors

K = TypeVar("K")
T = TypeVar("T")


class Contact(Struct, frozen=True):
    """The attempt of this client to reach a master."""

    address: str
    own: MasterInfo | None = None
    view: tuple[MasterInfo, ...] = ()  #: all masters, as seen from this master
    clock_ms: int | None = None  #: how far this client's clock is ahead
    error: str = ""
    is_refused: bool = False  #: whether the master has refused the credentials

    @property
    def has_answered(self) -> bool:
        return self.own is not None or self.is_refused


class Facts(Struct):
    """Everything that the checks know. None means unknown."""

    now_ms: int = 0
    client_error: str = ""  #: why there is no client
    client: HostInfo = HostInfo()
    given: tuple[str, ...] = ()  #: the addresses in the settings of the client
    contacts: tuple[Contact, ...] = ()
    via: str = ""  #: address of the master that was asked about the others
    caller: Principal | None = None
    masters: tuple[MasterInfo, ...] = ()
    cluster: Overview | None = None
    executors: tuple[ExecutorInfo, ...] | None = None
    leader_error: str = ""  #: why the two fields above are unknown
    master_hosts: tuple[HostInfo, ...] = ()
    executor_hosts: tuple[HostInfo, ...] = ()
    executor_hosts_error: str = ""
    http_ports: dict[str, str] = {}  #: name of a master → why this client cannot connect; "": it can
    executor_ports: dict[str, str] = {}  #: the same for some executors
    machine: Machine | None = None


def gather(masters: MasterChannel) -> Facts:
    facts = Facts(time.time_ns() // 1_000_000, client=host_info(masters.given_tls), given=masters.addresses)
    contacts = at_once({address: partial(_contact, masters, address) for address in masters.addresses})
    reached = {one.own.address for one in contacts.values() if one.own}
    others = {master.address for one in contacts.values() for master in one.view} - reached - contacts.keys()
    contacts |= at_once({address: partial(_contact, masters, address) for address in sorted(others)})
    facts.contacts = tuple(contacts.values())
    # ask a follower, to spare the leader the work
    answered = sorted(
        (not one.own.leader, one.own.role == "leader", one.address) for one in facts.contacts if one.own
    )
    if answered:
        facts.via = answered[0][2]
        facts.masters = _merge(contacts[facts.via], facts.contacts)
        _ask_cluster(masters, facts)
        _try_ports(facts)
    return facts


def ask(
    masters: MasterChannel, address: str, request: api.Request[T], timeout_s: float = ANSWER_S
) -> T | TiflowError:
    """Return the reply of one master, or its error."""
    try:
        with masters.only(address, timeout_s) as channel:
            channel.refused_s = 0
            return channel.call(request)
    except TiflowError as error:
        return error


def at_once(calls: Mapping[K, Callable[[], T]], timeout_s: float = 60.0) -> dict[K, T]:
    """Return the values of the calls that finish in time. A thread that hangs, as in a DNS lookup, is abandoned."""
    values: dict[K, T] = {}
    bugs: list[Exception] = []

    def run(key: K) -> None:
        try:
            values[key] = calls[key]()
        except Exception as bug:  # noqa: BLE001  raised below
            bugs.append(bug)

    threads = [threading.Thread(target=run, args=(key,), daemon=True) for key in calls]
    until_s = time.monotonic() + timeout_s
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, until_s - time.monotonic()))
    if bugs:
        raise bugs[0]
    return {key: values[key] for key in calls if key in values}


def _contact(masters: MasterChannel, address: str) -> Contact:
    asked_ms = time.time() * 1_000
    reply = ask(masters, address, api.RaftStatus(), CONTACT_S)
    answered_ms = time.time() * 1_000
    if isinstance(reply, TiflowError):
        # without the address and the advice, so that equal reasons are equal texts
        reason = str(reply).removeprefix(f"no master answered at {address}: ").partition("; is the cluster up")[0]
        return Contact(address, error=reason, is_refused=isinstance(reply, Unauthenticated | PermissionDenied))
    own, view = reply[0], ask(masters, address, api.RaftStatus(all=True))
    at_ms = own.clock_at_ms
    clock_ms = proven_offset_ms(asked_ms - at_ms, answered_ms - at_ms) if at_ms else None
    return Contact(address, own, () if isinstance(view, TiflowError) else view, clock_ms)


def _merge(first: Contact, contacts: tuple[Contact, ...]) -> tuple[MasterInfo, ...]:
    """Return the masters in the cluster of `first`. A master is unreachable only if no other master reaches it."""
    views = [master for one in (first, *contacts) for master in one.view or filter(None, [one.own])]
    merged = {master.address: master for master in first.view or views}
    for master in views:
        if master.address in merged and master.reachable and not merged[master.address].reachable:
            merged[master.address] = master
    return tuple(merged.values())


def _ask_cluster(masters: MasterChannel, facts: Facts) -> None:
    via = partial(ask, masters, facts.via)
    up = [master for master in facts.masters if master.reachable]
    direct = {one.own.address: one.address for one in facts.contacts if one.own}
    calls: dict[Any, Callable[[], Any]] = {
        one.address: partial(ask, masters, direct.get(one.address, facts.via), api.InspectMaster(one.address))
        for one in up
    }
    calls |= {"caller": partial(via, api.GetCaller()), "hosts": partial(_ask_executors, masters, facts)}
    if any(master.role == "leader" for master in up):
        calls |= {"cluster": partial(via, api.GetOverview()), "executors": partial(via, api.ListExecutors())}
    else:
        facts.leader_error = "there is no leader"
    replies = at_once(calls)
    for key in ("caller", "cluster", "executors"):
        reply = replies.get(key)
        if not isinstance(reply, TiflowError):
            setattr(facts, key, reply)
        elif key != "caller":
            facts.leader_error = "the leader does not answer" if isinstance(reply, Unavailable) else str(reply)
    for one in up:
        reply = replies.get(one.address, "no answer in time")
        if not isinstance(reply, HostInfo):
            reply = HostInfo(one.name, one.address, str(reply))
        facts.master_hosts += (reply,)


def _ask_executors(masters: MasterChannel, facts: Facts) -> None:
    after = ""
    while True:
        page = ask(masters, facts.via, api.InspectExecutors(after))
        if isinstance(page, TiflowError):
            break
        facts.executor_hosts += tuple(page)
        if len(page) < api.HOSTS_PER_PAGE:
            return
        after = page[-1].name
    facts.executor_hosts_error = str(page)


def _try_ports(facts: Facts) -> None:
    ports = {("executor", one.name): one.address for one in facts.executor_hosts if not one.error}
    ports = dict(list(ports.items())[:: len(ports) // (EXECUTOR_PORTS_MAX + 1) + 1])
    for master in facts.masters:
        if not master.http_address:
            continue
        if is_local_address(master.address) or not is_local_address(master.http_address):
            host = address_host(master.address)  # the host on which the HTTP server listens may be 0.0.0.0
            ports["master", master.name] = format_address(host, address_port(master.http_address))
    errors = at_once({key: partial(_connect, address) for key, address in ports.items()}, 2 * PORT_S)
    for kind, name in ports:
        found = facts.http_ports if kind == "master" else facts.executor_ports
        found[name] = errors.get((kind, name), "timed out")


def _connect(address: str) -> str:
    try:
        socket.create_connection((address_host(address), address_port(address)), PORT_S).close()
    except (OSError, ValueError) as error:
        return (getattr(error, "strerror", "") or str(error)).lower()
    return ""
