"""A base class for work that is divided into partitions, each of which advances a cursor in steps."""

import asyncio
import os
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import islice, pairwise
from typing import TYPE_CHECKING, Any, ClassVar

from msgspec import Struct, msgpack
from msgspec.structs import replace

from tiflow.framework.declarations import options_of
from tiflow.framework.member import Final, JobMaster, Worker
from tiflow.framework.port import CHECKPOINT_BYTES_MAX, GRACE_S_MAX, WORKERS_MAX, StopReason
from tiflow.framework.workers import DEFAULT_KIND, WorkerSpec, WorkerView
from tiflow.spec.failures import cut, describe, traceback_of
from tiflow.spec.options import retry_policy

if TYPE_CHECKING:
    import sqlalchemy

    from tiflow.framework.target import Target

PARTITIONS_MAX = 5_000  #: each partition needs one of the job's 10,000 checkpoints
WORKERS_DEFAULT = 2
SAVE_S = 10  #: time for saving the last cursor of a worker that is stopped
VALUE_BYTES_MAX = CHECKPOINT_BYTES_MAX - 1_024
WATCH_S = 1.0
SLOT_WAIT_S = 10.0  #: how long a worker waits for a slot before the others take over its partitions
PLAN_KEY = "tiflow/partitions"
CURSOR_CHARS = 60  #: length of a cursor in the status of a worker


class Done(Struct, frozen=True):
    """The return value of the last step of a partition."""

    result: Any = None  #: result of the partition, for `Partitioned.result`


def ranges(start: int, stop: int, count: int) -> list[list[int]]:
    """Divide the integers from `start` (inclusive) to `stop` (exclusive) into `count` ranges `[start, stop]`.

    Their sizes differ by at most 1. Some are empty if there are fewer integers than ranges.

    Raises:
        ValueError: `count` is less than 1.
    """
    if count < 1:
        raise ValueError(f"count = {count}: must be at least 1")
    return [list(ends) for ends in pairwise(start + max(0, stop - start) * n // count for n in range(count + 1))]


class Partitioned(JobMaster):
    """The base class of job types whose work consists of independent partitions. Override `partitions` and `step`.

    The config key `workers` sets the number of processes (default: 2). tiflow distributes the partitions over them,
    saves the cursor after each step, and continues from that cursor after any failure or change of `workers`.

    Each process has its own instance of the class, and runs one step at a time, always in the same thread. So steps
    may block, and may keep connections in attributes of the instance.
    """

    updatable: ClassVar[Sequence[str] | None] = ()  #: config keys that an update may change, in addition to `workers`
    poll_s: float = 1.0  #: seconds to wait before a partition's next step, if the last step did not change the cursor
    step_timeout_s: float | None = 600.0  #: seconds after which a step counts as stuck and its worker is replaced
    worker_spec: WorkerSpec = WorkerSpec()  #: selectors, resources and placement of the workers

    _target: "Target | None" = None

    def partitions(self) -> Iterable[Any]:
        """Return the partitions, for example `ranges` of keys or names of files; at most 5,000.

        The partitions are saved when the job starts, and never change. Return more partitions than there are workers.
        """
        raise Final(f"{type(self).__name__} must define partitions(self)")

    def step(self, partition: Any, cursor: Any) -> Any:
        """Do the next piece of work for a partition.

        An interrupted step runs again with the same cursor. Its writes to `target` take effect exactly once.

        Args:
            partition: One of `partitions`. Tuples are converted to lists, both here and in the cursor.
            cursor: The value that the partition's previous step returned, or None in the first step.

        Returns:
            The next cursor, the same cursor if there is nothing to do at the moment, or `Done` if the partition is
            finished. A step must not return None.
        """
        raise Final(f"{type(self).__name__} must define step(self, partition, cursor)")

    def result(self, results: list[Any]) -> Any:
        """Return the job's result, given the results of all partitions in order. By default, return that list."""
        return results

    def target_url(self) -> str | None:
        """Return the SQLAlchemy URL of the database to which steps write; by default there is none.

        Each step then runs in a transaction, `target`, that also saves its cursor in the table `tiflow_cursors`.
        """
        return None

    @property
    def target(self) -> "sqlalchemy.Connection":
        """The transaction of the current step in the database `target_url`. tiflow commits it."""
        if self._target is None or self._target.connection is None:
            raise Final("self.target exists only in step, and only if target_url returns the URL of a database")
        return self._target.connection

    # ---- the job master

    @classmethod
    def _check_config(cls, config: dict[str, Any]) -> None:
        count = config.get("workers", WORKERS_DEFAULT)
        if type(count) is not int or not 1 <= count <= WORKERS_MAX:
            raise ValueError(f"workers = {count!r:.80}: must be a whole number between 1 and {WORKERS_MAX}")
        super()._check_config(config)

    @classmethod
    def _updatable_keys(cls) -> list[str] | None:
        keys = super()._updatable_keys()
        return None if keys is None else sorted({*keys, "workers"})

    @classmethod
    def kinds_by_name(cls) -> dict[str, type[Worker]]:
        attributes = {"job_type": cls, "heartbeat_timeout_s": cls.heartbeat_timeout_s}
        return {DEFAULT_KIND: type(f"{cls.__name__}Worker", (_PartitionWorker,), attributes)}

    async def run(self) -> Any:
        plan = await self.load(PLAN_KEY)
        if plan is None:
            # the id identifies the cursors in the target; a job that continues this job inherits the id
            plan = {"id": os.urandom(16).hex(), "partitions": await asyncio.to_thread(self._list_partitions)}
            await self.save(PLAN_KEY, plan)
        total = len(plan["partitions"])
        count = min(self.config.get("workers", WORKERS_DEFAULT), total)
        if str(self.target_url()).startswith("sqlite"):  # SQLite has a single, unfair lock for all writers
            count = min(count, 1)
        await self._supervise(count, total)
        results = [_decode(await self.load(_key(index))).value for index in range(total)]
        return await asyncio.to_thread(self.result, results)

    async def _supervise(self, wanted: int, partitions: int) -> None:
        """Run workers until they have succeeded.

        If some workers cannot get a slot, the others take over their partitions, and spare workers wait in their
        place. A spare that starts shows that a slot is available again.
        """
        count = wanted
        if self._named("spare"):  # an earlier attempt was short of slots
            count = min(wanted, len(self._named("worker")))
        while True:
            if count != len(self._named("worker")):  # spares must not take the slots of the replaced workers
                await self._declare(count, 0)
            await self._declare(count, wanted - count)
            status = {"partitions": partitions, "workers": count}
            if count < wanted:
                status["wanted"] = wanted
            self.report(status)
            more = await self._watch()
            if not more:
                return
            count += more

    async def _declare(self, count: int, spares: int) -> None:
        # a worker that is stopped may complete its step
        spec = replace(self.worker_spec, grace=min((self.step_timeout_s or GRACE_S_MAX) + SAVE_S, GRACE_S_MAX))
        workers = {
            f"worker-{number}": replace(spec, config={"job": self.config, "number": number, "count": count})
            for number in range(count)
        }
        try:
            await self.set_workers(workers | {f"spare-{n}": replace(spec, config={}) for n in range(spares)})
        except ValueError as error:
            raise Final(f"worker_spec: {error}") from None

    async def _watch(self) -> int:
        """Wait until the number of workers should change, and return the difference; 0: all have succeeded."""
        workers, now = self._named("worker"), asyncio.get_running_loop().time
        retry = retry_policy(options_of(self.worker_spec)).with_defaults(self._runtime.about.retry)
        since_s: dict[tuple[str, int], float] = {}  # when each worker began to wait, by name and attempt
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(WATCH_S):
                    await self._runtime.team.until(lambda: all(one.state == "succeeded" for one in workers))
                    return 0
            failed = [one for one in workers if one.state == "failed"]
            if failed:
                raise Final(f"{failed[0].name} failed: {failed[0].error}")
            waiting = {(one.name, one.attempt): one for one in workers if one.state == "waiting"}
            since_s = {key: since_s.get(key, now()) for key in waiting}
            starved = 0
            for key, one in waiting.items():
                backoff_s = retry.backoff_after_s(one.failures) if one.failures else 0
                if now() - since_s[key] > SLOT_WAIT_S + backoff_s:
                    starved += 1
            if 0 < starved < len(workers):
                return -starved
            started = sum(one.state == "running" for one in self._named("spare"))
            # a slot that a finished worker freed is not a new slot
            if started and not any(one.ended for one in workers):
                return started

    def _named(self, prefix: str) -> list[WorkerView]:
        return [worker for name, worker in self.workers.items() if name.startswith(prefix)]

    def _list_partitions(self) -> list[Any]:
        found = self.partitions()
        if not isinstance(found, Iterable) or isinstance(found, str | bytes):
            raise Final(f"partitions returned {found!r:.80}: must be a list, from a method that is not async")
        partitions = list(islice(found, PARTITIONS_MAX + 1))
        if len(partitions) > PARTITIONS_MAX:
            raise Final(f"partitions returned more than {PARTITIONS_MAX}; make each partition larger")
        _check_returned(partitions, "partitions")
        return partitions


class _Position(Struct, array_like=True):
    """The saved state of a partition."""

    done: bool = False
    value: Any = None  #: the cursor, or the result if the partition is done


_START = msgpack.encode(_Position())
_decode = msgpack.Decoder(_Position).decode


class _PartitionWorker(Worker):
    """Runs the steps of every `count`th partition, round-robin."""

    job_type: ClassVar[type[Partitioned]]

    async def on_start(self) -> None:
        if not self.config:  # a spare
            await asyncio.Event().wait()
        self._job = self._new_job(None)
        self._failures: dict[int, tuple[int, str]] = {}  #: by partition: failed steps in a row, and the last error
        plan = await self.load(PLAN_KEY)
        self._partitions = plan["partitions"]
        own = range(self.config["number"], len(self._partitions), self.config["count"])
        self._positions: dict[int, bytes] = {index: await self.load(_key(index), _START) for index in own}
        self._stepping = asyncio.Lock()
        self._thread = ThreadPoolExecutor(1, "step")
        if url := self._job.target_url():
            from tiflow.framework.target import Target  # SQLAlchemy is slow to import

            self._job._target = Target(url, plan["id"], self._job.step_timeout_s)

    def _new_job(self, target: "Target | None") -> Partitioned:
        job = self.job_type()
        job.job_id, job.name, job.attempt, job._target = self.job_id, self.name, self.attempt, target
        job.config, job.log, job._runtime = self.config["job"], self.log, self._runtime
        return job

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        due_s = {index: 0.0 for index, position in self._positions.items() if not _decode(position).done}
        self._report(min(self._positions), len(due_s))
        try:
            while due_s:
                index = min(due_s, key=due_s.__getitem__)
                await asyncio.sleep(due_s.pop(index) - loop.time())
                try:
                    async with self._stepping:
                        pause_s = 0 if await self._advance(index) else self._job.poll_s
                    self._failures.pop(index, None)
                except Exception as error:  # noqa: BLE001  raised by the job type
                    pause_s = self._back_off(index, error, others_work=not due_s.keys() <= self._failures.keys())
                if not _decode(self._positions[index]).done:
                    due_s[index] = loop.time() + pause_s
                self._report(index, len(due_s))
        finally:
            if self._job._target is not None:
                self._thread.submit(self._job._target.close)
            self._thread.shutdown(wait=False)

    def _back_off(self, index: int, error: Exception, *, others_work: bool) -> float:
        """Return how long to pause a partition whose step has failed, so that the other partitions can continue.

        Raise the error instead if no other partition is working, or if the retry policy may end the job.
        """
        retry = self._runtime.about.retry
        if not others_work or retry.attempts or isinstance(error, Final) or retry.retry_on:
            raise error
        self.log.error("step_failed", partition=index, exception=traceback_of(error))
        failures = self._failures.get(index, (0, ""))[0] + 1
        self._failures[index] = failures, cut(f"partition {index}: {describe(error)}")
        self._job = self._new_job(self._job._target)  # the connections of the old instance may be broken
        return retry.backoff_after_s(failures)

    def _report(self, index: int, left: int) -> None:
        status: dict[str, Any] = {"done": f"{len(self._positions) - left}/{len(self._positions)}"}
        if self._failures:
            status |= {"failing": len(self._failures), "error": max(self._failures.values())[1]}
        else:
            position = _decode(self._positions[index])
            if not position.done:
                status |= {"partition": index, "cursor": repr(position.value)[:CURSOR_CHARS]}
        self.report(status)

    async def on_stop(self, reason: StopReason) -> None:
        """Finish the current step and do not start another, so that a planned stop repeats no work."""
        await self._stepping.acquire()

    async def _advance(self, index: int) -> bool:
        """Run one step, and save the position. Return whether the position has changed."""
        before, target = self._positions[index], self._job._target
        step = partial(self._step, index)
        work = partial(step, before) if target is None else partial(target.advance, index, _START, step)
        self.expect_progress(self._job.step_timeout_s)
        try:
            after = await asyncio.get_running_loop().run_in_executor(self._thread, work)
        finally:
            self.expect_progress(None)
        if after != before and (target is None or _decode(after).done):
            await self.save(_key(index), after)
        self._positions[index] = after
        return after != before

    def _step(self, index: int, saved: bytes) -> bytes:
        position = _decode(saved)
        if position.done:  # the target says so, but an attempt died before it saved the job's checkpoint
            return saved
        try:
            # a copy: a step that changes its partition must not behave differently after a restart
            returned = self._job.step(msgpack.decode(msgpack.encode(self._partitions[index])), position.value)
        except (StopIteration, SystemExit) as error:  # asyncio cannot pass these on
            raise RuntimeError(f"step raised {error!r}") from error
        except Exception as error:
            error.add_note(f"in partition {self._partitions[index]!r:.200} at cursor {position.value!r:.200}")
            raise
        if returned is None:  # a forgotten `return` must not repeat the first step forever
            raise Final("step returned None; return Done(), or a cursor: for example 0 if there is nothing to do yet")
        position = _Position(True, returned.result) if isinstance(returned, Done) else _Position(False, returned)
        _check_returned(position.value, "step")
        return msgpack.encode(position)


def _key(index: int) -> str:
    return f"tiflow/partition/{index}"


def _check_returned(value: Any, method: str) -> None:
    """Raise Final unless the value can be saved."""
    _check_plain(value, method)
    size = len(msgpack.encode(value))
    if size > VALUE_BYTES_MAX:
        raise Final(f"{method} must return at most {VALUE_BYTES_MAX} bytes, got {size}; write large data elsewhere")


def _check_plain(value: Any, method: str) -> None:
    """Raise Final unless the value survives saving unchanged. A date or a Decimal would come back as a string."""
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list | tuple):
        for part in value:
            _check_plain(part, method)
    elif type(value) not in _PLAIN or (type(value) is int and not -(1 << 63) <= value < 1 << 64):
        raise Final(
            f"{method} returned {value!r:.80}, which cannot be saved; use None, bool, int (64 bits), float, str, "
            "bytes, lists and dicts, in a method that is not async"
        )


_PLAIN = (type(None), bool, int, float, str, bytes)
