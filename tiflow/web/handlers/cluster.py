"""Handlers for executors, masters and projects."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from tiflow.errors import NotFound, Unavailable
from tiflow.rpc.api.cluster import RaftStatus
from tiflow.rpc.api.executors import ListExecutors
from tiflow.rpc.api.projects import ListProjects
from tiflow.security.principal import ADMIN
from tiflow.spec.parse import parse_labels
from tiflow.views.executors import by_name, find, matches
from tiflow.views.health import diagnose
from tiflow.views.records import ProjectInfo
from tiflow.web.engine import ExecutorResponse, MasterResponse, executor_view, master_view
from tiflow.web.errors import Unimplemented
from tiflow.web.route import Paging, RouteRequest


class ExecutorFilter(Paging, frozen=True):
    state: tuple[Literal["alive", "draining", "drained", "gone"], ...] = ()
    label: Annotated[tuple[str, ...], Meta(description="`key=value`; all must match")] = ()
    q: Annotated[str, Meta(description="a part of the name")] = ""


class ExecutorList(Struct, frozen=True):
    executors: list[ExecutorResponse]
    next_page_token: str
    total: int


class MasterList(Struct, frozen=True):
    masters: list[MasterResponse]


class LeaderInfo(Struct, frozen=True):
    advertise_addr: str
    name: str
    term: int


class Raft(Struct, frozen=True):
    """The health of the masters. `trouble` explains why the cluster cannot schedule, and is empty if it can."""

    healthy: bool
    trouble: str
    masters: list[MasterResponse]


class CallerInfo(Struct, frozen=True):
    """The identity of the caller. `kind` is user, task, executor or master, or unverified in an insecure cluster. The
    role is limited to `projects`, unless that list is empty. `proof` is token, certificate, task, or empty."""

    name: str
    kind: str
    role: str
    projects: tuple[str, ...]
    proof: str
    expires_at_ms: int | None


async def get_caller(call: RouteRequest) -> CallerInfo:
    who = call.by.principal
    role = ADMIN if who.has_role(ADMIN) else who.role
    return CallerInfo(who.name, who.kind, role, who.projects, who.proof, who.expires_at_ms or None)


async def get_raft(call: RouteRequest) -> Raft:
    masters = (await list_masters(call)).masters
    trouble = diagnose(masters)
    return Raft(not trouble, trouble, masters)


async def list_executors(call: RouteRequest) -> ExecutorList:
    query, after = call.query, call.position(tuple[str, str], ("", ""))
    labels = parse_labels(query.label, "label")
    found = {
        (one.name, one.uid): one
        for one in await call.ask(ListExecutors())
        if matches(one, query.state, labels) and query.q in one.name
    }
    keys = sorted(key for key in found if key > after)
    token = call.page_token(keys[query.size - 1]) if len(keys) > query.size else ""
    return ExecutorList(
        [executor_view(found[key], call.without_leader) for key in keys[: query.size]], token, len(found)
    )


async def get_executor(call: RouteRequest) -> ExecutorResponse:
    executors = await call.ask(ListExecutors())
    return executor_view(find(by_name(executors), call.path["name"], "GET /api/v1/executors"), call.without_leader)


async def register_executor(_: RouteRequest) -> None:
    raise Unimplemented("executors register themselves; start one with `tiflow executor --join`")


async def get_project(call: RouteRequest) -> ProjectInfo:
    for project in await call.ask(ListProjects()):
        if project.name == call.path["name"]:
            return project
    raise NotFound(f"project {call.path['name'][:128]} not found; GET /api/v1/projects lists the projects")


async def list_masters(call: RouteRequest) -> MasterList:
    return MasterList([master_view(one) for one in await call.ask(RaftStatus(all=True))])


async def get_leader(call: RouteRequest) -> LeaderInfo:
    leaders = [one for one in await call.ask(RaftStatus(all=True)) if one.role == "leader"]
    if not leaders:
        raise Unavailable("there is no leader; GET /api/v1/masters shows which masters answer")
    leader = max(leaders, key=lambda one: one.term)
    return LeaderInfo(leader.address, leader.name, leader.term)
