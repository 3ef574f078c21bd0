"""Dedicated executors hold only their projects' blobs, and bound ones cannot affect the blobs of others."""

import math
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from tests.unit.store.support import World, key_of, report
from tiflow.errors import NotFound, PermissionDenied, Unavailable
from tiflow.master.api.blobs import BlobService
from tiflow.master.executors.session import Session
from tiflow.rpc.api.blobs import CopyBlobs, KeepBlobs, ReportBlobs
from tiflow.sched.state.cluster import Executor
from tiflow.security.principal import EXECUTOR, Caller, Principal
from tiflow.spec.data.blobs import Key, Orders, ResultFile, Route
from tiflow.spec.model import Dedication

BANK, BLOG = (Key(project, key_of(b"value").blob) for project in ("bank", "blog"))


class Leader:
    """One master on the machine `m:1`. BANK and BLOG are needed."""

    def __init__(self, directory: Path) -> None:
        self.world = world = World(directory)
        self.replicator, self.catalog = world.replicator, world.replicator.catalog
        self.replicator._began_s = -math.inf
        self.replicator.is_down = lambda holder: False
        leader = Mock(blobs=self.replicator, sessions=world.sessions)
        self.context = Mock(state=world.replica.state, config=world.replica.config, leader=leader, read=AsyncMock())
        self.context.replica.addresses = ("m:1",)
        self.service = BlobService(self.context, world.holder, Mock())
        report(world, "m:1", is_first=True)
        for key in (BANK, BLOG):
            self.catalog.pin(key.project, key.project, [key], math.inf, 0)

    def join(self, uid: str, *projects: str, is_bound: bool = False, machine: str = "") -> None:
        binding = projects if is_bound else ()
        executor = Executor(uid, uid, "e:1", 1, "boot", dedication=Dedication(projects), binding=binding)
        self.world.replica.state.executors[uid] = executor
        session = self.world.sessions[uid] = Session(uid, 1, uid)
        session.machine = session.host = machine or uid
        session.caller = Caller(Principal(EXECUTOR, uid, projects=binding, proof="certificate"))

    async def report(self, uid: str, *added: Key, caller: Caller | None = None, **fields: object) -> Orders:
        request = ReportBlobs(uid, "a", "series", uid not in self.catalog.inventories, added=added, **fields)
        return await self.service.report_blobs(request, caller or self.world.sessions[uid].caller)

    def candidates(self, key: Key) -> list[str]:
        return [one.holder for one in self.replicator.places().candidates(self.catalog.entries[key].group)]

    def is_safe(self, key: Key) -> bool:
        return self.replicator.places().is_safe(self.catalog.entries[key].group)


@pytest.fixture
def leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Leader:
    monkeypatch.setattr("tiflow.master.blobs.replicator.SILENT_S", math.inf)
    return Leader(tmp_path)


async def test_copies_go_to_the_executors_of_their_project_and_to_masters(leader: Leader):
    leader.join("vault", "bank")
    leader.join("edge", "blog")

    assert leader.candidates(BANK) == ["vault", "m:1"]
    assert leader.replicator.places().first_holders("blog", bool, preferred="vault") == ["edge", "m:1"]
    assert leader.replicator.places().first_holders("third", bool) == ["m:1"]


async def test_a_foreign_copy_is_removed_once_the_blob_is_safe_elsewhere(leader: Leader):
    leader.join("vault", "bank")
    leader.join("edge", "blog")
    await leader.report("vault", BANK)

    assert not (await leader.report("edge", BANK, BLOG)).remove
    assert not leader.is_safe(BANK)
    report(leader.world, "m:1", BANK, BLOG)

    assert (await leader.report("edge")).remove == (BANK,)
    assert leader.catalog.holders(*BANK) == {"vault", "m:1"}


async def test_the_machine_of_a_bound_executor_counts_only_for_its_projects(leader: Leader):
    leader.join("beside", machine="m:1")
    leader.join("edge", "blog", is_bound=True, machine="invented")
    report(leader.world, "m:1", BANK, BLOG)
    await leader.report("beside", BANK, BLOG)

    assert (leader.is_safe(BANK), leader.is_safe(BLOG)) == (True, False)


async def test_a_bound_executor_is_neither_believed_nor_asked_about_other_projects(leader: Leader):
    leader.join("edge", "blog", is_bound=True)
    await leader.report("edge", BANK, has_paused_listing=True)

    assert not leader.catalog.holders(*BANK)
    assert (leader.replicator.locate(BANK), leader.replicator.locate(BLOG)) == (True, False)
    assert (await leader.report("edge", has_paused_listing=True)).wanted == (BLOG,)


async def test_neither_a_backup_nor_a_client_sends_a_foreign_digest_to_a_bound_executor(leader: Leader):
    leader.join("edge", "blog", is_bound=True)
    state = leader.world.replica.state
    state.index.executors["edge"], leader.replicator._began_s = "edge", math.inf
    assert [leader.replicator.unconfirmed_sources(key) for key in (BANK, BLOG)] == [set(), {"edge"}]

    leader.context.state = Mock(calls={7: Mock(request=Mock(project="bank"))})
    request = KeepBlobs("pin", "bank", (BANK.blob,), result=ResultFile("edge", 7, 0, 1))
    leader.service._adopt(leader.replicator, BANK, request)
    assert not leader.replicator.is_copying(BANK)


@pytest.mark.parametrize(("holder", "name"), [("m:1", "edge"), ("vault", "edge"), ("vault", "vault"), ("any", "any")])
async def test_a_bound_executor_cannot_report_as_another_holder(leader: Leader, holder: str, name: str):
    leader.join("vault", "bank", is_bound=True)
    leader.join("any")

    with pytest.raises(PermissionDenied):
        await leader.report(holder, caller=Caller(Principal(EXECUTOR, name, projects=("blog",), proof="certificate")))


async def test_a_uid_that_is_the_address_of_a_master_does_not_dedicate_that_master(leader: Leader):
    leader.join("m:1", "blog", is_bound=True)

    assert not report(leader.world, "m:1", BANK).remove


async def test_a_bound_executor_that_fails_harms_only_its_own_projects(leader: Leader):
    leader.join("vault", "bank", is_bound=True)
    leader.join("vault2", "bank", is_bound=True)
    leader.join("edge", "blog", is_bound=True)
    await leader.report("edge", BLOG)
    await leader.report("vault2", BANK)
    await leader.report("vault", BANK, is_leaving=True)
    replicator = leader.replicator
    replicator._channels = Mock(ask_holder=AsyncMock(side_effect=Unavailable("the source sent no data")))

    await replicator._copy(Route("m:1", "m:1"), CopyBlobs("m:1", "blog", (BLOG.blob,), Route("edge", "e:1")))
    replicator.note_failure("edge", 0, Unavailable("refused"))

    with pytest.raises(NotFound):
        replicator.choose(replicator.places(), leader.catalog.entries[BLOG].group, 5)
    assert replicator.choose(replicator.places(), leader.catalog.entries[BANK].group, 5) == "m:1"
    assert replicator.awaited_copies("vault") == 1
    report(leader.world, "m:1", BANK)
    assert replicator.awaited_copies("vault") == 0
