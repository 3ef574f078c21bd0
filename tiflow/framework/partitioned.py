"""A base class for work that is divided into partitions, each of which advances a cursor in steps."""

import asyncio
import os
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice, pairwise
from typing import TYPE_CHECKING, Any, ClassVar

from msgspec import Struct, msgpack
from msgspec.structs import replace

from tiflow.framework.member import DEFAULT_KIND, Final, JobMaster, Worker, WorkerSpec, WorkerView
from tiflow.framework.port import WORKERS_MAX, StopReason

if TYPE_CHECKING:
    import sqlalchemy

    from tiflow.framework.target import Target

PARTITIONS_MAX = 5_000  #: each needs one of the 10,000 checkpoints of a job
WORKERS_DEFAULT = 2
PLAN_KEY = "tiflow/partitions"
CURSOR_CHARS = 60  #: length of a cursor in the status of a worker


class Done(Struct, frozen=True):
    """The return value of the last step of a partition."""

    result: Any = None  #: result of the partition, for `Partitioned.result`


def ranges(start: int, stop: int, count: int) -> list[list[int]]:
    """Divide the integers from `start` up to `stop`, which is excluded, into `count` ranges `[start, stop]`.

    Their sizes differ by at most 1. Some are empty if there are fewer integers than ranges.

    Raises:
        ValueError: `count` is less than 1.
    """
    if count < 1:
        raise ValueError(f"count = {count}: must be at least 1")
    return [list(ends) for ends in pairwise(start + max(0, stop - start) * n // count for n in range(count + 1))]


class Partitioned(JobMaster):
    """The base class of job types whose work consists of independent partitions. Override `partitions` and `step`.

    tiflow distributes the partitions over as many processes as the key `workers` of the config says (default: 2),
    saves the cursor after each step, and continues from there after any failure or change of `workers`.

    Each process has its own instance of the class, and runs one step at a time, always in the same thread. So steps
    may block, and may keep connections in attributes of the instance.
    """

    updatable: ClassVar[Sequence[str] | None] = ()  #: keys of the config that may change, besides `workers`
    poll_s: float = 1.0  #: seconds between a step that has not changed the cursor and the next one of that partition
    step_timeout_s: float | None = 600.0  #: seconds after which a step is stuck, and its worker is replaced
    #: selectors, resources and placement of the workers, and the time to complete a step when they are stopped
    worker_spec: WorkerSpec = WorkerSpec(grace_s=30)

    _target: "Target | None" = None

    def partitions(self) -> Iterable[Any]:
        """Return the partitions, for example `ranges` of keys or names of files; at most 5,000.

        They are saved when the job starts, and never change. Return more of them than the job will have workers.
        """
        raise Final(f"{type(self).__name__} must define partitions(self)")

    def step(self, partition: Any, cursor: Any) -> Any:
        """Do the next piece of the work of a partition.

        A step that was interrupted runs again with the same cursor. Its writes to `target` count exactly once.

        Args:
            partition: One of `partitions`. Tuples have become lists, here and in the cursor.
            cursor: What the previous step of the partition has returned; None in its first step.

        Returns:
            The next cursor; the same cursor if there is nothing to do at the moment; or `Done`. Never None.
        """
        raise Final(f"{type(self).__name__} must define step(self, partition, cursor)")

    def result(self, results: list[Any]) -> Any:
        """Return the result of the job, given those of all partitions in their order. Default: that list."""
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
        if (plan := await self.load(PLAN_KEY)) is None:
            # the id names the cursors in the target; a job that continues this one inherits it
            plan = {"id": os.urandom(16).hex(), "partitions": await asyncio.to_thread(self._list_partitions)}
            await self.save(PLAN_KEY, plan)
        total = len(plan["partitions"])
        count = min(self.config.get("workers", WORKERS_DEFAULT), total)
        configs = [{"job": self.config, "number": number, "count": count} for number in range(count)]
        await self.set_workers({f"worker-{one['number']}": replace(self.worker_spec, config=one) for one in configs})
        self.report({"partitions": total, "workers": count})
        team = self._runtime.team
        await team.until(lambda: team.ended or bool(self._failed_workers()))
        for worker in self._failed_workers():
            raise Final(f"{worker.name} failed: {worker.error}")
        if any(worker.state == "canceled" for worker in self.workers.values()):
            await asyncio.Event().wait()  # the job was canceled, so this attempt is about to be stopped
        results = [_decode(await self.load(_key(index))).value for index in range(total)]
        return await asyncio.to_thread(self.result, results)

    def _failed_workers(self) -> list[WorkerView]:
        return [worker for worker in self.workers.values() if worker.state == "failed"]

    def _list_partitions(self) -> list[Any]:
        found = self.partitions()
        if not isinstance(found, Iterable) or isinstance(found, str | bytes):
            raise Final(f"partitions returned {found!r:.80}: must be a list, from a method that is not async")
        partitions = list(islice(found, PARTITIONS_MAX + 1))
        if len(partitions) > PARTITIONS_MAX:
            raise Final(f"partitions returned more than {PARTITIONS_MAX}; make each partition larger")
        _check_plain(partitions, "partitions")
        return partitions


class _Position(Struct, array_like=True):
    """What is saved of a partition."""

    done: bool = False
    value: Any = None  #: the cursor or, if it is done, the result


_START = msgpack.encode(_Position())
_decode = msgpack.Decoder(_Position).decode


class _PartitionWorker(Worker):
    """Runs the steps of every `count`th partition, in turns."""

    job_type: ClassVar[type[Partitioned]]

    async def on_start(self) -> None:
        job = self._job = self.job_type()
        job.job_id, job.name, job.attempt = self.job_id, self.name, self.attempt
        job.config, job.log, job._runtime = self.config["job"], self.log, self._runtime
        plan = await self.load(PLAN_KEY)
        self._partitions = plan["partitions"]
        own = range(self.config["number"], len(self._partitions), self.config["count"])
        self._positions: dict[int, bytes] = {index: await self.load(_key(index), _START) for index in own}
        self._stepping = asyncio.Lock()
        self._thread = ThreadPoolExecutor(1, "step")
        if url := job.target_url():
            from tiflow.framework.target import Target  # SQLAlchemy is slow to import

            job._target = Target(url, plan["id"])

    async def run(self) -> None:
        loop, total = asyncio.get_running_loop(), len(self._positions)
        due_s = {index: 0.0 for index, position in self._positions.items() if not _decode(position).done}
        try:
            while due_s:
                index = min(due_s, key=due_s.__getitem__)
                await asyncio.sleep(due_s.pop(index) - loop.time())
                async with self._stepping:
                    advanced = await self._advance(index)
                position, status = _decode(self._positions[index]), {}
                if not position.done:
                    due_s[index] = loop.time() + (0 if advanced else self._job.poll_s)
                    status = {"partition": index, "cursor": repr(position.value)[:CURSOR_CHARS]}
                self.report({"done": f"{total - len(due_s)}/{total}"} | status)
        finally:
            if self._job._target is not None:
                self._thread.submit(self._job._target.close)
            self._thread.shutdown(wait=False)

    async def on_stop(self, reason: StopReason) -> None:
        """Complete the current step and begin no other, so that a planned stop repeats no work."""
        await self._stepping.acquire()

    async def _advance(self, index: int) -> bool:
        """Run one step, and save the position. Return whether it has changed."""
        before, target, step = self._positions[index], self._job._target, partial(self._step, index)
        work = partial(step, before) if target is None else partial(target.advance, index, _START, step)
        self.expect_progress(self._job.step_timeout_s)
        after = self._positions[index] = await asyncio.get_running_loop().run_in_executor(self._thread, work)
        self.expect_progress(None)
        if after != before and (target is None or _decode(after).done):
            await self.save(_key(index), after)
        return after != before

    def _step(self, index: int, saved: bytes) -> bytes:
        if (position := _decode(saved)).done:  # the target knows it, but an attempt died before it told the job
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
        _check_plain(position.value, "step")
        return msgpack.encode(position)


def _key(index: int) -> str:
    return f"tiflow/partition/{index}"


def _check_plain(value: Any, method: str) -> None:
    """Raise Final unless the value is the same after it was saved. A date or a Decimal would return as a string."""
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
