"""Writes the archive for a bug report."""

import io
import re
import tarfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from tiflow.base.masking import masked, masked_text
from tiflow.client.doctor.facts import Facts, ask, at_once
from tiflow.errors import MASK, FailedPrecondition, PermissionDenied, TiflowError
from tiflow.rpc import api
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security.files import write_output
from tiflow.views.diagnosis import Finding, HostInfo
from tiflow.views.overview import Overview
from tiflow.views.records import JobPage

EXECUTORS_MAX = 10  #: how many executors' settings and logs are included, starting with the worst findings


def write_bundle(path: str, masters: MasterChannel | None, facts: Facts, findings: tuple[Finding, ...]) -> list[str]:
    """Write the archive, and return a list of the parts that are missing from it. Raises FailedPrecondition."""
    missing: list[str] = []
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=1) as archive:
        for name, value in _parts(masters, facts, findings):
            if isinstance(value, TiflowError):
                reason = "needs the role admin" if isinstance(value, PermissionDenied) else masked_text(str(value))
                missing.append(f"{name}: {reason}")
            else:
                _add(archive, name, value)
        _add(archive, "missing.txt", "".join(f"{line}\n" for line in missing))
    try:
        write_output(Path(path), buffer.getvalue())
    except OSError as error:
        raise FailedPrecondition(
            f"bundle = {path}: cannot be written ({error.strerror}); choose another file"
        ) from None
    return missing


def _add(archive: tarfile.TarFile, name: str, value: Any) -> None:
    """Add a part to the archive. All parts go through this function, so that all of them are masked."""
    if isinstance(value, str):
        data = masked_text(value).encode(errors="replace")
    else:
        data = msgspec.json.format(msgspec.json.encode(masked(value))) + b"\n"
    member = tarfile.TarInfo(f"tiflow-doctor/{name}")
    member.size, member.mode, member.mtime = len(data), 0o600, int(time.time())
    archive.addfile(member, io.BytesIO(data))


def _parts(masters: MasterChannel | None, facts: Facts, findings: tuple[Finding, ...]) -> Iterator[tuple[str, Any]]:
    """Yield the name of each part, with its content or the error that prevented reading it."""
    yield "findings.json", findings
    yield (
        "client.json",
        {"host": facts.client, "masters": facts.given, "caller": facts.caller, "machine": facts.machine},
    )
    if masters is None or not facts.via:
        yield "all about the cluster", TiflowError("no master has accepted a request")
        return
    no_leader = TiflowError(facts.leader_error)
    yield "raft-status.json", facts.masters
    yield "overview.json", _without_task_output(facts.cluster or no_leader)
    yield "executors.json", no_leader if facts.executors is None else facts.executors
    yield "machines.json", {"masters": facts.master_hosts, "executors": facts.executor_hosts}

    via: Callable[..., Any] = partial(ask, masters, facts.via)
    calls: dict[str, Callable[[], Any]] = {
        "jobs.json": (lambda: no_leader) if facts.leader_error else partial(via, api.ListJobs())
    }
    direct = {one.own.address: one.address for one in facts.contacts if one.own}
    for master in facts.masters:
        to = direct.get(master.address, facts.via)
        calls[f"masters/{_file(master.name)}"] = partial(ask, masters, to, api.ReportMaster(master.address))
    up = dict.fromkeys(host.name for host in facts.executor_hosts)
    worst = dict.fromkeys(name for one in findings if one.kind == "executor" for name in one.names if name in up)
    names = list(worst | up)
    calls |= {f"executors/{_file(name)}": partial(via, api.ReportExecutor(name)) for name in names[:EXECUTORS_MAX]}
    for name, reply in at_once(calls).items():
        if not isinstance(reply, HostInfo):
            yield name, _without_task_output(reply)
        elif reply.error:
            yield name, TiflowError(reply.error)
        else:
            yield f"{name}/settings.json", reply.settings
            yield f"{name}/log.txt", reply.log or ""
    if facts.executor_hosts_error:
        yield "executors/", TiflowError(facts.executor_hosts_error)
    if len(names) > EXECUTORS_MAX:
        yield "executors/", TiflowError(f"has the settings and logs of only {EXECUTORS_MAX} of {len(names)}")


def _without_task_output(reply: Any) -> Any:
    """Remove user data, which a report must not pass on: commands, arguments and errors. An error ends with the
    last line that the task printed, which may reveal its environment."""
    if isinstance(reply, JobPage):
        jobs = (replace(job, command="", arguments="") for job in reply.jobs)
        return [replace(job, error=job.error and MASK, waiting=(), spec=None) for job in jobs]
    if isinstance(reply, Overview):
        problems = (replace(one, reason=MASK) if one.kind == "job" else one for one in reply.problems)
        return replace(reply, problems=tuple(problems))
    return reply


def _file(name: str) -> str:
    return re.sub(r"[^\w.-]|^\.", "_", name)
