"""The work of the leader in one term: keeps needed blobs on two machines, and lets holders remove the others."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import NoReturn

import structlog

from tiflow.base import terminal
from tiflow.base.values import address_host, is_loopback
from tiflow.daemon.pacing import in_slices
from tiflow.daemon.tasks import Scope
from tiflow.errors import FailedPrecondition, NoSpace, NotFound, TiflowError
from tiflow.master.blobs.catalog import Catalog, Entry
from tiflow.master.blobs.census import Census
from tiflow.master.blobs.copies import Place, Places
from tiflow.master.replica.replica import Replica
from tiflow.master.sessions.session import Session
from tiflow.master.sessions.tickets import ticket_for
from tiflow.rpc import api
from tiflow.sched.state.model import Job
from tiflow.sched.state.quota import data_quota
from tiflow.spec.blobs import BLOBS_PER_REQUEST, PART_BYTES, Key, Orders, ResultFile, Route
from tiflow.spec.follow_ups import all_groups
from tiflow.spec.model import GroupSpec
from tiflow.store.holder import machine

SWEEP_S = 1.0
SWEEP_SHARE = 0.05  #: of the leader's time
LINGER_S = 1.0  #: a blob is not removed sooner after its last use: a submission may still be on its way into the log
REPORTS_PER_S = 100  #: of all holders together, if nothing changes
SILENT_S = 5.0  #: the copies of a holder do not count when its report is this late
FORGET_S = 60.0
INVENTORY_MAX = 1_000_000  #: blobs of one holder
START_S = 2.0  #: in which executors find a new leader
BACKOFF_S = 5.0  #: time for which a holder gets no more copies after a failure
NO_SPACE_S = 1.0  #: the same after it had no room
REPAIRS_MAX = 4  #: requests to copy that are under way; more would take the network from tasks

log = structlog.get_logger()


class BlobReplicator:
    """`sessions` are the leader's, by executor uid."""

    def __init__(self, replica: Replica, sessions: Mapping[str, Session]) -> None:
        self.catalog = Catalog()
        self.census = Census(self.catalog)
        self.masters = replica.addresses  #: the leader's address comes first
        self._replica = replica
        self._sessions = sessions
        self._config = config = replica.config.data
        self._channels = replica.channels
        self._machine = machine()
        self._began_s = monotonic()
        #: until then, clients may have leases that this leader does not know
        self._settled_s = monotonic() + config.lease.seconds
        self._jobs: dict[int, Collection[Key]] = {}  #: the blobs of the jobs in the state, except pools, by uid
        self._deleted: set[int] = set()  #: jobs, since the last sweep
        self._copying: set[Key] = set()
        self._calls = Scope("blob copies")
        #: by holder: until when it gets no copies of at least some size, and why
        self._failures: dict[str, tuple[float, int, TiflowError]] = {}
        self._changed = asyncio.Event()
        self._sweeping = asyncio.Lock()

    async def run(self) -> NoReturn:
        """Runs until it is canceled."""
        async with self._calls:
            while True:
                began_s = monotonic()
                try:
                    await self.sweep()
                except Exception:  # scheduling must go on
                    log.exception("blobs_not_swept", throttle="blobs_not_swept")
                await asyncio.sleep(max(SWEEP_S, min((monotonic() - began_s) / SWEEP_SHARE, 10 * SWEEP_S)))

    # ---- holders

    @property
    def _interval_s(self) -> float:
        return max(1.0, len(self.catalog.inventories) / REPORTS_PER_S)

    @property
    def knows_holders(self) -> bool:
        """Whether all holders that are running have had the time to report to this leader."""
        return monotonic() > self._began_s + self._interval_s + START_S

    @property
    def awaits_executors(self) -> bool:
        return not self.knows_holders and len(self._sessions) < min(2, len(self._replica.state.names))

    def places(self) -> Places:
        state, inventories, sessions = self._replica.state, self.catalog.inventories, self._sessions
        since_s = monotonic() - self._interval_s - SILENT_S
        live = {
            id
            for id, inventory in inventories.items()
            if inventory.seen_s > since_s and (id in sessions or id in self.masters)
        }
        places = {}
        for uid, session in sessions.items():
            inventory = inventories.get(uid)
            if session.machine and not (
                session.draining or session.name in state.drains or (inventory and inventory.is_leaving)
            ):
                places[uid] = Place(uid, session.machine, False, inventory.size_bytes if inventory else 0)
        for address in self.masters:
            inventory, host = inventories.get(address), address_host(address)
            if inventory:
                places[address] = Place(address, inventory.machine, True, inventory.size_bytes)
            elif address == self.masters[0] or is_loopback(host):
                places[address] = Place(address, self._machine, True, 0)
            else:
                places[address] = Place(address, host, True, 0)  # a guess, until the master reports its machine
        return Places(places, live)

    def route(self, holder: str, ticket: Callable[[str], bytes] = lambda uid: b"") -> Route:
        if holder in self.masters:
            return Route(holder, holder)
        return Route(holder, self._replica.state.executors[holder].address, ticket(holder))

    def name(self, holder: str) -> str:
        executor = self._replica.state.executors.get(holder)
        return f"executor {executor.name}" if executor else f"master {holder}"

    def take_report(self, report: api.ReportBlobs) -> Orders:
        catalog, holder, now_s = self.catalog, report.holder, monotonic()
        inventory = catalog.inventories.get(holder)
        if report.is_first:
            inventory = catalog.begin_inventory(holder, report.series, report.machine, now_s)
        if inventory is None or inventory.series != report.series:
            return Orders(is_known=False)
        inventory.seen_s, inventory.is_leaving = now_s, report.is_leaving
        if len(inventory.keys) < INVENTORY_MAX:
            for key, spare_until_ms in report.added:
                catalog.add_copy(holder, key, spare_until_ms, now_s)
        for key in report.removed:
            catalog.remove_copy(holder, key)
        if report.added:
            self._notify()
        lacks_bytes = report.lacks_bytes if now_s >= self._settled_s else 0
        places = self.places() if lacks_bytes or report.is_leaving else Places({}, ())
        remove = catalog.take_removals(holder, lacks_bytes, lambda key: places.is_safe(catalog.entries[key], holder))
        entries = (catalog.entries[key] for key in inventory.keys) if report.is_leaving else ()
        last = sum(not places.of(one.holders) for one in entries if one.is_needed or now_s < one.touched_s + LINGER_S)
        return Orders(True, int(self._interval_s * 1e3), tuple(remove), tuple(catalog.take_times(holder)), last)

    # ---- copies

    async def wait(self, timeout_s: float) -> None:
        """Wait until a holder has a new blob, or a copy has failed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def choose(self, places: Places, entry: Entry, size_bytes: int, avoid: Collection[str] = ()) -> str:
        """Return the holder for the next copy. Raises the errors of the candidates if all have failed just now."""
        errors: list[TiflowError] = []
        for place in places.candidates(entry):
            until_s, from_bytes, error = self._failures.get(place.holder, (0.0, 0, None))
            if error is not None and monotonic() < until_s and size_bytes >= from_bytes:
                errors.append(error)
            elif place.holder not in avoid:
                return place.holder
        kind = NoSpace if any(isinstance(error, NoSpace) for error in errors) else NotFound
        raise kind("; ".join(map(str, errors[:3])) or "no executor or master accepts it")

    def note_failure(self, holder: str, size_bytes: int, error: TiflowError) -> None:
        if not isinstance(error, NoSpace):
            size_bytes, error = 0, NotFound(f"{self.name(holder)}: {error}")
        self._failures[holder] = monotonic() + (NO_SPACE_S if size_bytes else BACKOFF_S), size_bytes, error
        log.warning("blobs_not_stored", throttle="blobs_not_stored", reason=str(error))

    def is_copying(self, key: Key) -> bool:
        return key in self._copying

    def replicate(self, places: Places, keys: Iterable[Key]) -> None:
        """Begin to copy blobs that are not safe. Raises the errors of `choose`, after it has begun the others."""
        alike: dict[tuple[str, bool, frozenset[str]], list[Key]] = {}
        for key in keys:
            entry = self.catalog.entries.get(key)
            if (
                entry
                and key not in self._copying
                and (holders := frozenset(filter(places.live.__contains__, entry.holders)))
            ):
                alike.setdefault((key.project, entry.is_scheduled, holders), []).append(key)
        failure = None
        for (project, _, holders), batch in alike.items():
            del batch[BLOBS_PER_REQUEST:]
            try:
                target = self.choose(
                    places, self.catalog.entries[batch[0]], sum(key.blob.size_bytes for key in batch)
                )
            except TiflowError as error:
                failure = error
                continue
            source = self.route(random.choice(list(holders)), partial(self._ticket, project=project))
            self._begin_copy(api.CopyBlobs(target, project, tuple(key.blob for key in batch), source))
        if failure is not None:
            raise failure

    def adopt(self, key: Key, result: ResultFile) -> None:
        self._begin_copy(api.CopyBlobs(result.executor, key.project, (key.blob,), result=result))

    def _begin_copy(self, request: api.CopyBlobs) -> None:
        self._copying.update(Key(request.project, blob) for blob in request.blobs)
        self._calls.spawn(self._copy(self.route(request.holder), request))

    def _ticket(self, executor: str, project: str) -> bytes:
        return ticket_for(self._replica, self._sessions.get(executor), project=project)

    async def _copy(self, route: Route, request: api.CopyBlobs) -> None:
        size_bytes = sum(blob.size_bytes for blob in request.blobs)
        try:
            await self._channels.ask_holder(route, request, 60 + size_bytes / PART_BYTES)
        except TiflowError as error:
            if request.result is None:
                self.note_failure(request.holder, size_bytes, error)
        finally:
            self._copying.difference_update(Key(request.project, blob) for blob in request.blobs)
            self._notify()

    # ---- jobs

    def note_job(self, uid: int, project: str, groups: Iterable[GroupSpec]) -> None:
        """Note a new job, which may be archived before the next sweep."""
        if keys := set(_keys(project, groups)):
            self._jobs[uid] = keys

    def check_stored(self, job: Job) -> None:
        """Raise FailedPrecondition if a job cannot run again because its data is gone."""
        entries, keys = self.catalog.entries, set(_keys(job.spec.project, all_groups(job.spec)))
        if self.knows_holders and (gone := [key for key in keys if not (key in entries and entries[key].holders)]):
            raise FailedPrecondition(
                f"{terminal.size(sum(key.blob.size_bytes for key in gone))} of the data of job {job.id} are no "
                "longer in the cluster: they were removed for room or after data.keep, or their machines are down; "
                "submit the job again"
            )

    def note_deletion(self, uid: int) -> None:
        self._jobs.pop(uid, None)
        if self.catalog.entries:
            self._deleted.add(uid)

    async def sweep(self) -> None:
        """Find out which blobs are needed, begin to copy those that are not safe, and discard garbage."""
        async with self._sweeping:
            catalog, began_s = self.catalog, monotonic()
            for id in [id for id, lease in catalog.leases.items() if lease.until_s < began_s]:
                catalog.end_lease(id, began_s)
            for holder in [
                id for id, inventory in catalog.inventories.items() if inventory.seen_s < began_s - FORGET_S
            ]:
                catalog.forget_inventory(holder)
                self._failures.pop(holder, None)
            knows_holders = self.knows_holders
            if catalog.entries or self._jobs or self.census.has_needs:
                await self._sweep(began_s)
            if knows_holders:
                self.census.note_reports(are_leases_known=began_s > self._settled_s)

    async def _sweep(self, began_s: float) -> None:
        catalog, now_ms = self.catalog, self._replica.proposer.wall_ms()
        used, ended, scheduled = await self._find_used(now_ms)
        deleted, self._deleted = self._deleted, set()
        places, unsafe, spare = self.places(), [], []
        async for key in in_slices(list(catalog.entries)):
            if (entry := catalog.entries.get(key)) is None:
                continue
            catalog.forget_deleted(key, entry, deleted)
            if entry.leases or key in used or key in scheduled:
                catalog.set_needed(key, entry, began_s)
                entry.is_scheduled = key in scheduled
                if not places.is_safe(entry):
                    unsafe.append(key)
            elif entry.touched_s < began_s:  # else a job that is newer than `used` may refer to it
                catalog.set_unneeded(key, entry)
                if (key in ended or entry.spare_until_ms > now_ms) and entry.holders:
                    spare.append((now_ms + self._config.keep.ms if key in ended else entry.spare_until_ms, key))
                elif began_s > max(self._settled_s, entry.touched_s + LINGER_S) and key not in self._copying:
                    catalog.discard(key, entry)
        await self.census.count(unsafe, used | scheduled, places.live, len(spare), began_s)
        await self.census.name_jobs(self._replica.state, self._jobs)
        if began_s > self._settled_s:
            await self._limit_spare(spare)
        if unsafe and self.knows_holders and len(self._calls) < REPAIRS_MAX:
            with suppress(TiflowError):  # the failures of the holders were logged
                self.replicate(self.places(), unsafe[: REPAIRS_MAX * BLOBS_PER_REQUEST])

    async def _find_used(self, now_ms: int) -> tuple[set[Key], set[Key], set[Key]]:
        """Return the blobs of unfinished jobs, of ended jobs and ended groups of pools, and of schedules."""
        state, used, ended = self._replica.state, set[Key](), set[Key]()
        jobs, schedules = list(state.jobs.values()), list(state.schedules.values())
        for uid in [uid for uid in self._jobs if uid not in state.job_ids]:
            self.catalog.archive(uid, self._jobs.pop(uid), now_ms + self._config.keep.ms)
        async for job in in_slices(jobs):
            project, is_there = job.spec.project, job.uid in state.job_ids
            if is_there and (job.spec.framework or job.uid not in self._jobs):  # only those can be updated
                self.note_job(job.uid, project, all_groups(job.spec))
            if is_there and (outcomes := state.steps.of(job.uid).blobs):
                keys = _keys(project, all_groups(job.spec))
                self._jobs[job.uid] = {*keys, *(Key(project, blob) for blob in outcomes.values())}
            (ended if job.ended_at_ms else used).update(self._jobs.get(job.uid, ()))
            if job.spec.open and is_there:
                for group in state.groups_of(job):
                    if group.spec is not None and group.spec.attachments:
                        (ended if group.ended else used).update(_keys(project, (group.spec,)))
        return used, ended, {key for one in schedules for key in _keys(one.spec.project, all_groups(one.spec))}

    async def _limit_spare(self, spare: list[tuple[int, Key]]) -> None:
        """Discard the oldest spare blobs of projects that exceed their quota with them."""
        size_bytes = Counter(self.catalog.needed_bytes)
        async for _, key in in_slices(sorted(spare, key=lambda one: -one[0])):
            size_bytes[key.project] += key.blob.size_bytes
            if size_bytes[key.project] > self.quota_bytes(key.project) and not self.catalog.entries[key].is_needed:
                self.catalog.discard(key, self.catalog.entries[key])

    def quota_bytes(self, project: str) -> int:
        return data_quota(self._replica.state, project)


def _keys(project: str, groups: Iterable[GroupSpec]) -> Iterator[Key]:
    return (Key(project, one.blob) for group in groups for one in group.attachments)
