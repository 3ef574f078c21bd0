"""The fields of the REST API of the TiDB tiflow engine (its `engine/proto/master.proto`), added to our views."""

import tomllib
from typing import Any, Literal

from msgspec import Struct, json
from msgspec.structs import asdict, replace

from tiflow.base.counting import VALUES_MAX, has_too_many_values
from tiflow.base.masking import masked
from tiflow.errors import InvalidArgument
from tiflow.spec.job_file import parse_job
from tiflow.spec.model import DEFAULT_PROJECT, JobSpec, Selector
from tiflow.views import stale
from tiflow.views.job_filter import STATES
from tiflow.views.records import ExecutorInfo, JobInfo, MasterInfo
from tiflow.web.route import Parameters

OUR_TYPES = {"FakeJob": "fake"}
_THEIR_TYPES = {ours: theirs for theirs, ours in OUR_TYPES.items()}
#: The engine's clients expect these words for the states of its job types.
_THEIR_STATES: dict[str, str] = {state: state.title() for state in STATES}
_THEIR_STATES |= {"waiting": "Created", "succeeded": "Finished"}
OUR_STATES = {theirs: ours for ours, theirs in _THEIR_STATES.items()}
TOML_STEPS_MAX = 1_000_000
#: The engine's clients send these fields, often with made-up values, so the fields do not select a project.
TENANT_FIELDS = ("tenant_id", "project_id", "tenantId", "projectId")
#: keys of a FakeJob that have no effect here: jobs are named by their id, and there is no etcd to watch
_UNUSED_FAKE_KEYS = ("job-name", "etcd-watch-enable", "etcd-endpoints", "etcd-watch-prefix", "etcd-start-revision")


class EngineSelector(Parameters, frozen=True):
    label: str
    target: str
    op: Literal["Eq", "Neq", "Regex"]


class EngineJob(Parameters, frozen=True):
    """A long-running job in the format of the TiDB tiflow engine. `config` is base64-encoded JSON or TOML."""

    type: str
    config: bytes
    id: str = ""
    project: str = DEFAULT_PROJECT
    selectors: tuple[EngineSelector, ...] = ()


class JobError(Struct, frozen=True):
    code: str
    message: str


class Job(JobInfo, frozen=True):
    """A job. `config`, `selectors` and `spec` are filled in only with `include_config`. A job of type FakeJob uses
    the state names of the TiDB tiflow engine, such as Created, Running and Finished."""

    error: JobError | None = None  # type: ignore[assignment]
    spec: dict[str, Any] | None = None  # type: ignore[assignment]
    waiting: tuple[str, ...] | None = ()  # type: ignore[assignment]
    config: bytes = b""  #: JSON
    selectors: tuple[EngineSelector, ...] = ()


class Executor(ExecutorInfo, frozen=True):
    """An executor. `id` is the same as `uid`."""

    connected: bool | None = True  # type: ignore[assignment]
    unhealthy: str | None = ""  # type: ignore[assignment]
    trouble: str | None = ""  # type: ignore[assignment]
    stuck: str | None = ""  # type: ignore[assignment]
    id: str = ""


class Master(MasterInfo, frozen=True):
    """A master. If it does not answer, its `role` is "unreachable". `id` is the same as `address`."""

    id: str = ""
    is_leader: bool = False


def job_view(info: JobInfo) -> Job:
    more: dict[str, Any] = {"type": _THEIR_TYPES.get(info.type, info.type), "error": None}
    if info.error:
        code = "JOB_FAILED" if info.state == "failed" else "TASK_FAILED"
        more["error"] = JobError(code, info.error)
    if info.type in _THEIR_TYPES:
        more["state"] = _THEIR_STATES.get(info.state, info.state)
    if info.spec is not None:
        more["spec"] = masked(info.spec)
        for group in info.spec.groups[:1]:
            more["selectors"] = tuple(
                EngineSelector(label=one.key, target=one.values[0], op=one.op.title())  # type: ignore[arg-type]
                for one in group.selectors
                if one.op in ("eq", "neq", "regex")
            )
    return Job(**asdict(info) | more)


def executor_view(info: ExecutorInfo, without_leader: bool = False) -> Executor:
    if without_leader:
        info = stale.without_leader(info)
    return Executor(**asdict(info), id=info.uid)


def master_view(info: MasterInfo) -> Master:
    return Master(**asdict(info), id=info.address, is_leader=info.role == "leader")


def spec_of(job: EngineJob) -> JobSpec:
    """Convert a job in the engine's format to a spec. Raises InvalidArgument."""
    is_json = job.config.lstrip().startswith(b"{")
    if not is_json:
        _check_toml_size(job.config)
    elif has_too_many_values(job.config):  # base64 hid these values from the check of the body
        raise InvalidArgument(f"config: must have at most {VALUES_MAX} values")
    try:
        config = json.decode(job.config) if is_json else tomllib.loads(job.config.decode())
    except ValueError as error:
        raise InvalidArgument(f"config: must be JSON or TOML in base64 ({error})") from None
    if job.type == "FakeJob":
        config = _fake_config(config)
    spec = parse_job(
        {"type": OUR_TYPES.get(job.type, job.type), "config": config, "project": job.project}, "body", None, job.id
    )
    selectors = tuple(Selector(one.label, one.op.lower(), (one.target,)) for one in job.selectors)
    return replace(spec, groups=(replace(spec.groups[0], selectors=(*selectors, *spec.groups[0].selectors)),))


def _fake_config(theirs: dict[str, Any]) -> dict[str, Any]:
    """Translate the config of a FakeJob to the config of a `fake` job, which checks the values."""
    config = {key: value for key, value in theirs.items() if key not in _UNUSED_FAKE_KEYS}
    if "target-tick" in config:
        config.setdefault("tick-interval", "50ms")  # the period of the engine's event loop
    if config.get("target-tick") == 0:
        config["target-tick"] = 1  # the engine ends such a job after its first tick, whereas a `fake` job never ends
    interval_ns = config.get("inject-error-interval")
    if isinstance(interval_ns, int):  # Go encodes a duration as nanoseconds
        config["inject-error-interval"] = f"{interval_ns // 1_000_000}ms"
    return config


def _check_toml_size(data: bytes) -> None:
    """Refuse TOML that is too expensive to parse.

    tomllib copies the whole path for each part of a dotted key, so a key of 100 KB would take 10 GB.
    """
    values = sum(map(data.count, b",[{.\n"))
    if values > VALUES_MAX:
        raise InvalidArgument(f"config: must have at most {VALUES_MAX} values, lines and dots; use JSON")
    dots = max(line.count(b".") for line in data.split(b"\n"))
    if values * dots > TOML_STEPS_MAX:
        raise InvalidArgument(f"config: has a line with {dots} dots, which is too many; split it, or use JSON")
