"""The checks of single machines: pure functions of `Facts`."""

from collections.abc import Iterator

from tiflow.base.terminal import size
from tiflow.base.values import OFFSET_MS_MAX, show_offset
from tiflow.client.doctor.facts import Facts
from tiflow.client.doctor.results import CLIENT, EXECUTOR, MACHINE, MASTER, Result
from tiflow.views.diagnosis import FAIL, OK, UNKNOWN, WARN, HostInfo
from tiflow.views.health import SILENT_REMEDY

CLOCK_FAIL_MS = 60_000  #: new certificates are refused, and schedules are off by a whole minute
DISK_WARN_BYTES = 1 << 30
#: the threshold of the TiflowSlowDisk alert, and a time longer than an election timeout
FSYNC_WARN_MS, FSYNC_FAIL_MS = 100, 1_000
FILES_MIN = 4_096  #: a master with fewer cannot serve a few thousand connections
FILES_WARN, FILES_FAIL = 0.8, 0.95  #: fractions of the limit


def time_left(ms: int) -> str:
    for unit, unit_ms in (("days", 86_400_000), ("hours", 3_600_000)):
        if abs(ms) >= 2 * unit_ms:
            return f"{abs(ms) // unit_ms} {unit}"
    return f"{abs(ms) // 60_000} min"


def _hosts(facts: Facts) -> Iterator[tuple[str, HostInfo]]:
    yield from ((MASTER, host) for host in facts.master_hosts)
    yield from ((EXECUTOR, host) for host in facts.executor_hosts)
    if facts.machine:
        yield MACHINE, facts.machine.host


def _status(*, fails: bool, warns: bool) -> str:
    if fails:
        return FAIL
    return WARN if warns else OK


def machines(facts: Facts) -> Iterator[Result]:
    """Report the machines that the other checks could not cover."""
    for kind, host in _hosts(facts):
        if host.error and kind == MASTER:
            remedy = "run `tiflow doctor` again"
            yield Result("machines", UNKNOWN, f"not checked: {host.error}", remedy, kind, host.name)
    if error := facts.executor_hosts_error:
        yield Result("machines", UNKNOWN, f"not checked: the master cannot ask them: {error}", "", EXECUTOR)


def clock(facts: Facts) -> Iterator[Result]:
    def compare(kind: str, name: str, offset_ms: int, other: str) -> Result:
        status = _status(fails=abs(offset_ms) > CLOCK_FAIL_MS, warns=abs(offset_ms) > OFFSET_MS_MAX)
        text = f"within {OFFSET_MS_MAX} ms of" if status == OK else show_offset(offset_ms)
        remedy = "synchronize the clocks with NTP; `timedatectl` shows whether it runs"
        return Result("clock", status, f"{text} {other}", remedy, kind, name, abs(offset_ms))

    up = [master for master in facts.masters if master.reachable]
    if not up:
        return
    reference = max(up, key=lambda master: (master.role == "leader", master.term))
    title = "the leader" if reference.role == "leader" else reference.name
    for master in up:
        offset_ms = 0 if master is reference else reference.master_clocks_ms.get(master.address)
        if offset_ms is None:
            why = "the masters have not compared their clocks yet"
            yield Result("clock", UNKNOWN, why, "", MASTER, master.name)
        elif len(up) > 1:
            yield compare(MASTER, master.name, offset_ms, title)
    for executor in facts.executors or ():
        if executor.connected and reference.role == "leader":
            yield compare(EXECUTOR, executor.name, executor.clock_offset_ms, title)
    offsets = [(abs(one.clock_ms), one.clock_ms) for one in facts.contacts if one.clock_ms is not None]
    if offsets:
        yield compare(CLIENT, "", min(offsets)[1], "the masters")  # a master with a wrong clock is reported above


def disk(facts: Facts) -> Iterator[Result]:
    def judge(kind: str, name: str, free: int, reserve: int, *, is_full: bool = False) -> Result:
        status = _status(fails=is_full or free < reserve, warns=free < max(DISK_WARN_BYTES, 1.5 * reserve))
        text = f"{size(free)} free"
        if status != OK:
            text += f"; below {size(reserve)} it accepts no new work"
        remedy = "free space in the data directory, or enlarge its volume"
        if kind == EXECUTOR:
            remedy += "; [retention] limits the logs of tasks"
        return Result("disk", status, text, remedy, kind, name, -free)

    for one in facts.masters:
        if one.reachable and (one.disk_free_bytes or one.disk != "ok"):
            yield judge(MASTER, one.name, one.disk_free_bytes, one.disk_reserve_bytes, is_full=one.disk != "ok")
    for kind, host in _hosts(facts):
        if host.disk_free_bytes is not None:
            yield judge(kind, host.name, host.disk_free_bytes, host.disk_reserve_bytes)
        elif kind != MASTER and not host.error:
            yield Result("disk", FAIL, "the data directory cannot be read", "check its disk", kind, host.name)
    machine = facts.machine
    if machine and machine.write_error:
        text = f"cannot write to {machine.directory}: {machine.write_error}"
        remedy = "specify a writable directory with --data-dir, or run this as the user that runs tiflow"
        yield Result("fsync", FAIL if machine.is_data_dir else UNKNOWN, text, remedy, MACHINE)


def fsync(facts: Facts) -> Iterator[Result]:
    remedy = "look for other writers with `iostat -x 1`; give the data directory of a master its own SSD"
    silent = {master.name for master in facts.masters if master.silent}
    for kind, host in _hosts(facts):
        ms = host.fsync_ms
        if kind == MASTER and host.name in silent:  # only the writes that have ended are measured
            yield Result("fsync", UNKNOWN, "a write may be hanging", SILENT_REMEDY, kind, host.name)
        elif ms is not None:
            status = _status(fails=ms > FSYNC_FAIL_MS, warns=ms > FSYNC_WARN_MS)
            text = f"99 % within {ms:g} ms since the start" if ms < float("inf") else "1 % take more than 5 s"
            if facts.machine and kind == MACHINE:
                text = f"{ms:.1f} ms in the directory {facts.machine.directory}"
            yield Result("fsync", status, text, remedy, kind, host.name, ms)
        elif kind == MASTER and not host.error:
            yield Result("fsync", UNKNOWN, "too few writes since the start", "", kind, host.name)


def certificate(facts: Facts) -> Iterator[Result]:
    remedy = "issue it again (`tiflow cert --help`) and replace the files; no restart is needed"
    for kind, host in (*_hosts(facts), (CLIENT, facts.client)):
        if host.certificate_end_ms is not None:
            left_ms = host.certificate_end_ms - facts.now_ms
            status = _status(fails=left_ms <= 0, warns=host.certificate_is_due)
            text = f"expires in {time_left(left_ms)}" if left_ms > 0 else f"expired {time_left(left_ms)} ago"
            if status != OK:
                text = f"the certificate or its CA {text}"
            advice = remedy
            if kind == EXECUTOR:
                advice += "; if the executor joined with a token, its log says why the renewal failed"
            yield Result("certificate", status, text, advice, kind, host.name, -left_ms)


def open_files(facts: Facts) -> Iterator[Result]:
    remedy = "raise the hard limit (systemd: LimitNOFILE=65536; shell: ulimit -Hn) and restart"
    for kind, host in _hosts(facts):
        if host.files_max is not None and host.files_max > 0:
            share = (host.files_open or 0) / host.files_max
            is_low = host.files_max < FILES_MIN and kind != EXECUTOR  # an executor checks it against its slots
            status = _status(fails=share > FILES_FAIL, warns=share > FILES_WARN or is_low)
            used = "the limit is" if host.files_open is None else f"{host.files_open} open of"
            yield Result("open-files", status, f"{used} {host.files_max}", remedy, kind, host.name, share)


def cgroups(facts: Facts) -> Iterator[Result]:
    fine = {"on": "each task has its own", "off": "turned off in the settings"}
    remedy = (
        "memory is limited per process, not per task; give the executor a cgroup of version 2 (systemd: "
        'Delegate=yes), or accept this with limits.cgroup = "off"'
    )
    for kind, host in _hosts(facts):
        if host.cgroups in fine:
            text = "version 2, with the memory controller" if kind == MACHINE else fine[host.cgroups]
            yield Result("cgroups", OK, text, "", kind, host.name)
        elif host.cgroups is not None:  # the reason may contain the name of a container
            yield Result("cgroups", WARN, f"not used: {host.cgroups.partition(';')[0]}", remedy, kind, host.name, 0)


def set_aside(facts: Facts) -> Iterator[Result]:
    for kind, host in _hosts(facts):
        for history in filter(str.isalnum, host.set_aside):  # the id becomes a part of a command
            paths = f"blobs/*.{history}"
            if kind == EXECUTOR:
                paths = f"*/*.{history} public/{paths}"
            text = f"data of history {history} is set aside: it is from another cluster, or from before a restore"
            remedy = (
                f"if those masters never return, run `rm -rf {paths}` in the data directory; `du -sch` with these "
                "paths shows the size"
            )
            yield Result("set-aside", WARN, text, remedy, kind, host.name)


def ports(facts: Facts) -> Iterator[Result]:
    remedy = "open this port for the masters, or correct advertise-addr; logs and large results need it"
    for host in facts.executor_hosts:
        if not host.error:
            yield Result("ports", OK, "reachable from a master", "", EXECUTOR, host.name)
        else:
            text = f"a master cannot reach {host.address}: {host.error}"
            yield Result("ports", FAIL, text, f"check that it runs; {remedy}", EXECUTOR, host.name, 0)
    for name, error in facts.executor_ports.items():
        if error:
            yield Result("ports", OK, "not reachable from this client; masters relay for it", "", EXECUTOR, name)
    for name, error in facts.http_ports.items():
        text = f"this client cannot reach the HTTP port: {error}" if error else "HTTP reachable from this client"
        remedy = "open the port of http-addr if you need the dashboard or the REST API here"
        yield Result("ports", WARN if error else OK, text, remedy, MASTER, name)
    if facts.machine and not facts.masters:
        used = ", ".join(map(str, facts.machine.ports_in_use))
        text = f"default ports in use: {used}" if used else "the default ports are free"
        remedy = "`ss -ltnp` shows what uses them; a new master or executor needs other ports (--addr, --http-addr)"
        yield Result("ports", WARN if used else OK, text, remedy, MACHINE)


CHECKS = (machines, clock, disk, fsync, certificate, open_files, cgroups, set_aside, ports)
