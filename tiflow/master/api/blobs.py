"""Request handlers for blobs: the leader's replies to clients and holders, and access to this master's store."""

import random
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256
from time import monotonic
from typing import TypeVar

from msgspec.structs import replace

from tiflow.daemon.pacing import next_slice
from tiflow.daemon.tasks import at_most, first
from tiflow.errors import (
    FailedPrecondition,
    InvalidArgument,
    NoSpace,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    TiflowError,
    Unavailable,
)
from tiflow.master.api.access.tickets import TicketService
from tiflow.master.blobs.replicator import BlobReplicator
from tiflow.master.context import Context
from tiflow.master.translation import payloads
from tiflow.master.views.results import copy_at, only_on_executor, result_at
from tiflow.rpc.api.blobs import (
    CopyBlobs,
    ExpectBlobs,
    FindBlobs,
    HolderRequest,
    IsHolderDown,
    KeepBlobs,
    KeepResult,
    PackResults,
    PutBlobs,
    ReadBlobs,
    ReadResult,
    RenewPins,
    ReportBlobs,
    WriteBlobs,
)
from tiflow.sched.actions.calls import stop_by_owner
from tiflow.sched.state.calls import Call, Code, Kind, Outcome
from tiflow.sched.state.state import State
from tiflow.security.principal import CALLER, EXECUTOR, Caller
from tiflow.spec.data.blobs import BLOBS_PER_REQUEST, BlobPart, BlobPinStatus, Key, Orders, Route, Sources
from tiflow.spec.model import DEFAULT_PROJECT, Blob
from tiflow.store.holder import READ_S_MAX, Holder

T = TypeVar("T")

WAIT_S_MAX = 0.7  #: how long one request waits for copies; a client tries another master after 2 s
EXPECT_S_MAX = 1.0
LOCATE_S_MAX = 1.5  #: how long a read waits for the holders to say whether they have a blob
SOURCES_MAX = 3
LARGE_BYTES = 32 << 20
#: How many executors may fetch a large blob at once, per copy. The other executors wait and then have more sources,
#: so the blob spreads as a tree. A reader that has not finished after READER_S no longer counts.
READERS_PER_COPY, READER_S = 2, 30.0


class BlobService:
    def __init__(self, context: Context, holder: Holder, tickets: TicketService) -> None:
        self._context = context
        self._holder = holder
        self._tickets = tickets
        self._config = context.config.data
        self._masters = context.replica.addresses
        self._channels = context.channels
        self._readers: dict[Key, dict[str, float]] = {}  #: when each holder began to read each large blob

    @property
    def _replicator(self) -> BlobReplicator:
        return self._context.leader.blobs

    # ---- on the leader

    async def keep_blobs(self, request: KeepBlobs, caller: Caller) -> BlobPinStatus:
        replicator, project = self._replicator, request.project
        keys = [Key(project, blob) for blob in request.blobs]
        is_new = await self._pin(replicator, request, keys)
        kept, until_s = partial(BlobPinStatus, project, self._config.lease.ms), monotonic() + WAIT_S_MAX
        if is_new and not request.only_pin and request.result is not None and len(keys) == 1:
            self._adopt(replicator, keys[0], request)
        if request.content and not request.only_pin:
            await self._push(replicator, keys, request.content)
        while not request.only_pin and request.pin in replicator.catalog.pins:
            places, entries = replicator.places(), replicator.catalog.entries
            unsafe = [key for key in keys if not places.is_safe(entries[key].group)]
            missing = [key for key in unsafe if entries[key].holders.isdisjoint(places.live)]
            if not unsafe:
                return kept(is_safe=True)
            if monotonic() >= until_s:
                break
            if replicator.awaits_executors:  # otherwise both copies would go to masters
                await replicator.transfers.wait(unsafe, WAIT_S_MAX / 10)
                continue
            try:
                replicator.replicate(places, unsafe)
                if missing and not replicator.is_copying(missing[0]):
                    holder = await self._expect(replicator, missing, request.avoid)
                    if holder:
                        lacking = {key for key in missing if key in entries and holder not in entries[key].holders}
                        route = replicator.route(
                            holder, partial(self._tickets.for_blobs, project=project, caller=caller)
                        )
                        return kept(missing=tuple(at for at, key in enumerate(keys) if key in lacking), target=route)
                    continue
            except (NoSpace, NotFound) as error:
                return kept(problem=str(error), is_full=isinstance(error, NoSpace))
            await replicator.transfers.wait(unsafe, until_s - monotonic())
        return kept()

    async def _pin(self, replicator: BlobReplicator, request: KeepBlobs, keys: list[Key]) -> bool:
        """Create or renew the pin that keeps a client's blobs in the cluster. Return whether the pin is new."""
        state, catalog, project = self._context.state, replicator.catalog, request.project
        if project != DEFAULT_PROJECT and project not in state.projects:
            raise NotFound(f"project {project} not found; create it with `tiflow project set {project}`")
        known = catalog.pins.get(request.pin)
        if known is not None and known.keys != keys:
            raise FailedPrecondition(f"pin = {request.pin}: is in use for other data; use a new pin id")
        # A pin from the previous leader has already passed the quota check. Any other pin must be checked, or it
        # could revive released blobs without limit.
        if known is None and (replicator.knows_pins or not request.only_pin):
            try:
                catalog.check_quota(state, project, keys)
            except ResourceExhausted:
                await replicator.sweep_for_room()
                catalog.check_quota(self._context.state, project, keys)
        catalog.pin(request.pin, project, keys, monotonic() + self._config.lease.seconds, monotonic())
        return known is None

    async def _push(self, replicator: BlobReplicator, keys: list[Key], content: bytes, preferred: str = "") -> None:
        """Start sending the blobs in `content` to holders, unless the leader is busy. Raises InvalidArgument."""
        parts = _parts_of(content, keys)
        if replicator.awaits_executors:  # otherwise both copies would go to masters
            return
        replicator.catalog.check_quota(self._context.state, keys[0].project, keys)  # after `only_pin`
        async with at_most(WAIT_S_MAX):
            await replicator.push(keys[0].project, parts, self._holder, preferred)

    def _adopt(self, replicator: BlobReplicator, key: Key, request: KeepBlobs) -> None:
        assert request.result is not None
        job = self._context.state.calls.get(request.result.job_uid)
        session = self._context.leader.sessions.get(request.result.executor)
        is_there = session is not None and session.sees(key.project)
        if job and job.request.project == key.project and is_there and not replicator.is_copying(key):
            replicator.adopt(key, request.result)

    async def _expect(self, replicator: BlobReplicator, keys: list[Key], avoid: Sequence[str]) -> str:
        """Tell a holder to expect an upload. Return it, or "" if it refused. Raises like `replicator.choose`."""
        replicator.catalog.check_quota(self._context.state, keys[0].project, keys)  # after `only_pin`
        size_bytes = sum(key.blob.size_bytes for key in keys)
        holder = replicator.choose(replicator.places(), replicator.catalog.entries[keys[0]].group, size_bytes, avoid)
        request = ExpectBlobs(holder, keys[0].project, tuple(key.blob for key in keys))
        try:
            await self._channels.ask_holder(replicator.route(holder), request, EXPECT_S_MAX)
        except TiflowError as error:
            replicator.note_failure(holder, size_bytes, error)
            return ""
        return holder

    async def keep_result(self, request: KeepResult, caller: Caller) -> BlobPinStatus:
        replicator, call = self._replicator, self._context.own_call(request.fence, caller)
        if call is None or _is_stopping(self._context.state, call):
            raise FailedPrecondition("the attempt has ended, or its job is being stopped")
        key = Key(call.request.project, request.blob)
        pin = f"fence {request.fence}"  # the space keeps clients from using this pin id
        await self._pin(replicator, KeepBlobs(pin, key.project, (key.blob,)), [key])
        replicator.catalog.pins[pin].fence = request.fence
        kept, until_s = BlobPinStatus(key.project, 0), monotonic() + WAIT_S_MAX
        if request.content and call.lease is not None:
            await self._push(replicator, [key], request.content, call.lease.seat.executor)
        while pin in replicator.catalog.pins:
            places, entry = replicator.places(), replicator.catalog.entries[key]
            if places.is_safe(entry.group):
                return replace(kept, is_safe=True)
            if monotonic() >= until_s:
                break
            if entry.holders.isdisjoint(places.live) and not replicator.is_copying(key):
                return replace(kept, missing=(0,))
            try:
                if not replicator.awaits_executors:
                    replicator.replicate(places, [key])
            except (NoSpace, NotFound) as error:
                return replace(kept, problem=f"no second machine accepts a copy: {error}")
            await replicator.transfers.wait([key], until_s - monotonic())
        return kept

    async def read_result(self, request: ReadResult, caller: Caller) -> bytes:
        state, job = await self._context.find(await self._context.read(), request.id, request.uid)
        if request.index is not None:
            return await self._read_copy(state, job, request)
        outcome = _outcome_in_row(state, job, request.row)
        if outcome is None or not outcome.blobs:
            raise NotFound(f"result row {request.row} of job {request.id} has no result that other machines keep")
        if outcome.code is Code.SUCCEEDED and payloads.task_spec_of(state, job).checks is not None:
            raise PermissionDenied(f"job {request.id} holds the value of a step; use `tiflow job results --step`")
        if outcome.code is not Code.SUCCEEDED and not caller.principal.has_role(CALLER):
            raise PermissionDenied(f"{caller.principal} may not read exceptions; the role {CALLER} is required")
        with suppress(NotFound):
            return await self.read_part(Key(job.request.project, outcome.blobs[0]), request.offset)
        return b""

    async def _read_copy(self, state: State, job: Call, request: ReadResult) -> bytes:
        result, copy = result_at(state, job.uid, request.row), copy_at(state, job.uid, request.row)
        sizes = {index: kept.size_bytes for index, kept in only_on_executor(result).items()} if result else {}
        if copy is None or request.index not in sizes:
            return b""
        start = sum(size for index, size in sizes.items() if index < request.index) + request.offset
        left_bytes = sum(sizes.values()) - start
        if left_bytes > 0:
            with suppress(NotFound):
                return (await self.read_part(Key(job.request.project, copy.pack), copy.offset + start))[:left_bytes]
        return b""

    async def renew_pins(self, request: RenewPins, caller: Caller) -> Sequence[str]:
        catalog, now_s = self._replicator.catalog, monotonic()

        def is_visible(id: str) -> bool:
            return id in catalog.pins and caller.principal.sees(catalog.pins[id].project)

        for id in filter(is_visible, request.end):
            catalog.end_pin(id, now_s)
        for id in filter(is_visible, request.renew):
            catalog.pins[id].until_s = now_s + self._config.lease.seconds
        return [id for id in request.renew if not is_visible(id)]

    async def find_blobs(self, request: FindBlobs, caller: Caller) -> Sources:
        replicator = self._replicator
        live, is_busy = replicator.places().live, False
        routes: dict[str, int] = {}
        # using the same order for all blobs needs fewer requests
        rank = {holder: (holder in self._masters, random.random()) for holder in live}
        found = []
        for key in (Key(request.project, blob) for blob in request.blobs):
            holders = sorted(set(replicator.sources(key, live)) - {request.holder}, key=rank.__getitem__)
            if (
                holders
                and request.holder
                and key.blob.size_bytes > LARGE_BYTES
                and not self._admit(key, request.holder, holders)
            ):
                holders, is_busy = [], True
            found.append(tuple(routes.setdefault(holder, len(routes)) for holder in holders[:SOURCES_MAX]))
        ticket = partial(self._tickets.for_blobs, project=request.project, caller=caller)
        return Sources(tuple(replicator.route(holder, ticket) for holder in routes), tuple(found), is_busy)

    async def is_holder_down(self, request: IsHolderDown, caller: Caller) -> bool:
        return self._replicator.is_down(request.holder)

    def _admit(self, key: Key, reader: str, holders: Sequence[str]) -> bool:
        since_s = monotonic() - READER_S
        self._readers = {key: one for key, one in self._readers.items() if max(one.values(), default=0) > since_s}
        readers = self._readers.setdefault(key, {})
        others = [one for one, at_s in readers.items() if at_s > since_s and one != reader and one not in holders]
        is_admitted = len(others) < READERS_PER_COPY * len(holders)
        if is_admitted:
            readers[reader] = monotonic()
        return is_admitted

    async def report_blobs(self, request: ReportBlobs, caller: Caller) -> Orders:
        if len(request.added) == BLOBS_PER_REQUEST:  # all holders list their blobs for a new leader at the same time
            await next_slice()
        replicator, principal = self._replicator, caller.principal
        session = self._context.leader.sessions.get(request.holder)
        if principal.kind == EXECUTOR:
            is_other = session is not None and principal.proof == "certificate" and session.name != principal.name
            if session is not None and principal.projects:  # two certificates can have the same name
                binding = self._context.state.executors[request.holder].binding
                is_other |= not (binding and all(map(principal.sees, filter(None, binding))))
            if is_other or request.holder in self._masters:
                raise PermissionDenied(f"{principal} may only report its own data")
        if session is None and request.holder not in self._masters:
            raise Unavailable("this executor is not connected to the leader")
        orders = replicator.take_report(request, principal.projects)
        if orders.remove:
            await self._context.read()  # a newer leader may need them
        return orders

    async def read_part(self, key: Key, offset: int = 0) -> bytes:
        """Return a part of a blob from any holder. Raises NotFound if no running holder has it, or Unavailable."""
        replicator, until_s = self._replicator, monotonic() + LOCATE_S_MAX
        while not (holders := replicator.sources(key, replicator.places().live)):
            if replicator.locate(key) or monotonic() >= until_s:
                break
            await replicator.transfers.wait([key], LOCATE_S_MAX / 10)
        failure: TiflowError = NotFound("no executor or master has the data")
        for holder in holders:
            try:
                request = ReadBlobs(holder, key.project, (key.blob,), offset)
                for part in await first(self._relay(request), replicator.fail_when_down(holder)):
                    return part.data
            except (NotFound, Unavailable) as error:
                failure = error
        if isinstance(failure, NotFound) and not replicator.locate(key):
            raise Unavailable("the leader does not know yet where the data is")
        raise failure

    # ---- on any master

    async def write_blobs(self, request: WriteBlobs, caller: Caller) -> int:
        if request.holder == self._holder.id:
            return await self._holder.write_blobs(request)
        return await self._relay(request)

    async def read_blobs(self, request: ReadBlobs, caller: Caller) -> Sequence[BlobPart]:
        if request.holder == self._holder.id:
            return await self._holder.read_blobs(request)
        return await self._relay(request)

    async def expect_blobs(self, request: ExpectBlobs, caller: Caller) -> None:
        await self._holder.expect_blobs(request)

    async def put_blobs(self, request: PutBlobs, caller: Caller) -> None:
        await self._holder.put_blobs(request)

    async def copy_blobs(self, request: CopyBlobs, caller: Caller) -> None:
        await self._holder.copy_blobs(request)

    async def pack_results(self, request: PackResults, caller: Caller) -> Blob:
        raise NotFound("a master has no results of tasks")

    async def _relay(self, request: HolderRequest[T]) -> T:
        executor = self._context.state.executors.get(request.holder)
        if request.holder in self._masters:
            route = Route(request.holder, request.holder)
        elif executor is not None and executor.is_alive:
            route = Route(executor.uid, executor.address)
        else:
            raise Unavailable(f"the executor with uid {request.holder[:80]} is gone; see `tiflow executor list`")
        return await self._channels.ask_holder(route, request, READ_S_MAX)


def _parts_of(content: bytes, keys: Sequence[Key]) -> list[BlobPart]:
    """Split uploaded bytes into blobs and check their hashes, so that no holder is blamed for damaged data."""
    if sum(key.blob.size_bytes for key in keys) != len(content):
        raise InvalidArgument(f"content: has {len(content)} bytes, which is not the size of the blobs")
    parts, start = [], 0
    for _, blob in keys:
        data = content[start : start + blob.size_bytes]
        if sha256(data).hexdigest() != blob.sha256:
            raise InvalidArgument(f"content: does not match the SHA-256 {blob.sha256}")
        parts.append(BlobPart(blob, 0, data))
        start += blob.size_bytes
    return parts


def _is_stopping(state: State, call: Call) -> bool:
    if call.stop is not None:
        return True
    return bool(call.owner) and not call.request.id and stop_by_owner(state, call) is not None


def _outcome_in_row(state: State, job: Call, row: int) -> Outcome | None:
    """Return the outcome in the job's result row with this number, or None if there is no such row."""
    if job.kind in (Kind.CALL, Kind.WORKFLOW):
        return job.outcome if row == job.attempt else None
    result = result_at(state, job.uid, row)
    return None if result is None else result.outcome
