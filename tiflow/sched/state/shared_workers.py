"""Worker processes that run many async calls at the same time (`GroupSpec.calls_per_worker`).

The leader chooses the process for each such call, and records the name of that process in the placement. A shared
worker exists for as long as any placement refers to it. It occupies one slot and the resources of one task, however
few calls it has left, so the executor never runs more processes than the leader has counted. While all of its calls
are blocked, it occupies neither a slot nor resources.
"""

from hashlib import blake2b

from msgspec import Struct, msgpack

from tiflow.sched.state.model import Job
from tiflow.spec.model import GroupSpec, Millis, Python

_encode = msgpack.Encoder(order="deterministic").encode


class SharedWorker(Struct):
    """An entry of the index `Tables.workers`."""

    resources: dict[str, int]
    calls: int = 0  #: placed calls, including the blocked ones
    blocked: int = 0

    @property
    def slots(self) -> int:
        return int(self.calls > self.blocked)


def sharing_key(job: Job, spec: GroupSpec) -> str:
    """Return a digest of the settings that calls must have in common to share a process. Worker names begin with this
    digest."""
    work = spec.work
    assert isinstance(work, Python)
    owner = 0
    if not work.program.id or spec.cause is not None:
        owner = job.uid
    files = [one.blob for one in spec.attachments if one.role in ("pack", "packages")]
    code = job.spec.project, owner, work.program, work.path, spec.directory, spec.files, files, spec.packages
    settings = spec.setup, spec.env, spec.secrets, spec.ulimits, spec.resources, spec.calls_per_worker, spec.selectors
    return blake2b(_encode((code, spec.image, settings)), digest_size=12).hexdigest()


def worker_name(key: str, opened_at_ms: Millis, number: str) -> str:
    """Return the name of a new worker. The name holds what the planner must know about the worker, because the
    worker has no row of its own. `number` makes the name unique."""
    return f"{key}.{opened_at_ms:x}.{number}"


def split_worker_name(name: str) -> tuple[str, Millis]:
    """Return the sharing key of a worker, and the time at which it was opened."""
    key, opened_at_ms, _ = name.split(".", 2)
    return key, int(opened_at_ms, 16)
