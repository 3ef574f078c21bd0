"""Builds a message for the event stream, with the current value of everything that changed since a revision."""

import asyncio
import gzip
from collections.abc import Awaitable, Callable
from itertools import islice
from time import perf_counter
from typing import Any, TypeAlias

from msgspec import json
from msgspec.structs import replace

from tiflow.daemon.pacing import SLICE_S, SharedTurns
from tiflow.master.events.changes import WHOLE, Changes
from tiflow.master.views.jobs import executor_info, executor_state, job_info
from tiflow.sched.apply.machine import Machine
from tiflow.sched.query.grid import chunks_of, grid
from tiflow.sched.state.commit import State
from tiflow.sched.state.model import CHUNK_TASKS
from tiflow.security.principal import Principal
from tiflow.spec import names
from tiflow.web.engine import executor_view, job_view

BEHIND_BYTES_MAX = 256 << 10
EVENTS_MAX = 3_000  #: in one message, however small they are
CACHE_BYTES_MAX = 2 << 20
PASSES_MAX = 20
TOO_FAR_BEHIND = f"more than {BEHIND_BYTES_MAX >> 10} KiB have changed"

#: the revision (negative for a deletion), kind, job id or executor uid, group and chunk
_Key: TypeAlias = tuple[int, str, str, str, int]
_Archived: TypeAlias = dict[tuple[str, int], State]  #: jobs that were read from the archive, by id and revision


class Reset(Exception):
    """The changes cannot be sent, so the client must read everything again."""


class _NotInArchive(Reset):
    pass


class ChangeReader:
    """Encodes each event once for all subscribers. `archived` returns a state with the job that has this id."""

    def __init__(self, machine: Machine, archived: Callable[[str], Awaitable[State | None]]) -> None:
        self.changes = Changes(machine)
        self._machine = machine
        self._archived = archived
        self._reading_archive = asyncio.Lock()
        self._turns = SharedTurns()
        self._cache: dict[tuple[_Key, str], bytes] = {}  #: JSON, by event and current project
        self._cache_bytes = 0

    async def read(self, topics: frozenset[str], after: int, principal: Principal) -> tuple[int, list[bytes]]:
        """Return the current revision and the events that lead up to it, limited to the principal's projects.
        Raises Reset, and errors of the archive."""
        archived: _Archived = {}
        # A long pass yields to the event loop, so the state may change. The next pass finds most events in the cache.
        for _ in range(PASSES_MAX):
            await self._turns.wait()
            if after < self.changes.known_after:
                raise Reset(f"this master knows only the changes after revision {self.changes.known_after}")
            revision = self._machine.state.revision
            try:
                keys = await self._keys(topics, after, archived, principal)
                events = await self._events(keys, archived, principal.default_project)
            except _NotInArchive:
                if revision == self._machine.state.revision:
                    raise
                continue  # the job may have been deleted during this pass
            if revision == self._machine.state.revision and after >= self.changes.known_after:
                return revision, events
        raise Reset("the state changes faster than it can be sent")

    async def _keys(
        self, topics: frozenset[str], after: int, archived: _Archived, principal: Principal
    ) -> list[_Key]:
        keys: list[_Key] = []
        for topic in topics:
            kind, _, name = topic.partition(":")
            name = names.resolve(name, principal.default_project)
            if name and not principal.sees(names.project_in(name)):
                continue
            if kind == "grid":
                keys += await self._grid_keys(name, after, archived)
            elif kind == "revision":
                keys.append((self._machine.state.revision, kind, "", "", 0))
            elif kind != "job":
                tables = ("jobs",) if kind == "jobs" else ("executors", "loads")
                for table in tables:
                    changed = islice(self.changes.since(after, table), EVENTS_MAX + 1)
                    keys += [(revision, table, id, "", 0) for id, revision in changed]
            elif "jobs" not in topics and (revision := self.changes.of_job(after, name)):
                keys.append((revision, "jobs", name, "", 0))
            if len(keys) > EVENTS_MAX:
                raise Reset(TOO_FAR_BEHIND)
        return sorted(key for key in keys if key[1] != "jobs" or principal.sees(names.project_in(key[2])))

    async def _grid_keys(self, path: str, after: int, archived: _Archived) -> list[_Key]:
        id, _, name = path.partition("/")
        if id not in self._machine.state.jobs and (revision := self.changes.of_job(after, id)) <= 0:
            return [(revision, "grid", id, name, 0)] if revision else []
        state = await self._state_of(id, archived)
        uid = state.jobs[id].uid
        group, chunks = state.groups.get((uid, name)), self.changes.of_grid(after, (uid, name))
        numbers = chunks_of(0, max(1, group.count if group else 0))
        whole = max(uid, chunks.get(WHOLE, 0), group.mod_revision if group and len(numbers) == 1 else 0)
        changed = numbers if whole > after else chunks
        return [(max(whole, chunks.get(number, 0)), "grid", id, name, number) for number in changed]

    async def _events(self, keys: list[_Key], archived: _Archived, current: str) -> list[bytes]:
        events, size, until_s = [], 0, perf_counter() + 2 * SLICE_S
        for key in keys:
            if (key, current) not in self._cache and perf_counter() > until_s:
                await self._turns.wait()
                until_s = perf_counter() + 2 * SLICE_S
            events.append(self._cache.get((key, current)) or await self._encode(key, archived, current))
            size += len(events[-1])
            if size > BEHIND_BYTES_MAX:
                raise Reset(TOO_FAR_BEHIND)
        return [event for event in events if event != b"null"]

    async def _encode(self, key: _Key, archived: _Archived, current: str) -> bytes:
        revision, kind, id, _, _ = key
        state = self._machine.state
        if kind in ("jobs", "grid") and revision > 0 and id not in state.jobs:
            if kind == "grid":
                state = await self._state_of(id, archived)
            else:
                async with self._reading_archive:  # only the first subscriber reads it
                    if (key, current) in self._cache:
                        return self._cache[key, current]
                    state = await self._state_of(id, {})
        if self._cache_bytes > CACHE_BYTES_MAX:
            self._cache, self._cache_bytes = {}, 0
        event = self._cache[key, current] = json.encode(_event(state, key, current))
        self._cache_bytes += len(event) + 350  # with its key
        return event

    async def _state_of(self, job_id: str, archived: _Archived) -> State:
        if job_id in self._machine.state.jobs:
            return self._machine.state
        key = (job_id, self.changes.of_job(0, job_id))
        state = archived.get(key) or await self._archived(job_id)
        if state is None:
            raise _NotInArchive(f"job {job_id} is not in the archive of this master")
        return archived.setdefault(key, state)


def _event(state: State, key: _Key, current: str) -> dict[str, Any] | None:
    revision, kind, id, name, chunk = key
    if kind == "revision":
        return {kind: revision}
    executor = state.executors.get(id)
    job, shown_id = state.jobs.get(id), names.shown(id, current)
    if kind == "jobs":
        if job:
            return {"job": job_view(replace(job_info(state, job), id=shown_id))}
        return {"deleted_job": shown_id}
    if kind == "grid":
        group = state.groups.get((job.uid, name)) if job else None
        cells = gzip.compress(next(grid(state, group, range(chunk, chunk + 1))) if group else b"", 1, mtime=0)
        total = group.count if group else 0
        start = chunk * CHUNK_TASKS
        return {"grid": {"job": shown_id, "group": name, "total": total, "start": start, "cells": cells}}
    if executor is None:
        return {"deleted_executor": id} if kind == "executors" else None
    if kind == "loads":
        return {"load": {"id": id, "running": state.running(id), "state": executor_state(state, executor, None)}}
    return {"executor": executor_view(executor_info(state, executor, None, state.now_ms), without_leader=True)}
