"""Converts the workers that a job master declares into task groups of the scheduler."""

from collections.abc import Collection, Mapping
from hashlib import sha256
from typing import Any

from msgspec import Raw, msgpack
from msgspec.structs import replace

from tiflow.base.arguments import check_type
from tiflow.errors import InvalidArgument
from tiflow.framework.port import MASTER_GROUP, WORKERS_MAX, About
from tiflow.framework.workers import WorkerSpec
from tiflow.spec.data.items import items_encode
from tiflow.spec.model import Framework, GroupSpec, advertised
from tiflow.spec.options import WORKER, check_options, with_call_options
from tiflow.spec.record import share_defaults
from tiflow.spec.validate import check_group, check_size

DIGEST_BYTES = 16


def groups_for(master: About, kinds: Collection[str], workers: Any) -> dict[str, GroupSpec]:
    """Return a checked group for each worker, by name. `workers`: see `JobMaster.set_workers`. Raises ValueError."""
    if not isinstance(workers, Mapping):
        raise ValueError(f'workers = {workers!r:.80}: must be a dict of configs by name, for example {{"a": {{}}}}')
    if len(workers) > WORKERS_MAX:
        raise ValueError(f"a job can have at most {WORKERS_MAX} workers, got {len(workers)}")
    groups = {}
    for name, worker in workers.items():
        try:
            spec = worker if isinstance(worker, WorkerSpec) else WorkerSpec(worker)
            _check(name, spec, kinds)
            groups[name] = _group(master, name, spec)
        except (ValueError, InvalidArgument) as error:
            raise ValueError(f"worker {name!r:.140}: {error}") from None
    return groups


def _check(name: object, spec: WorkerSpec, kinds: Collection[str]) -> None:
    if not isinstance(name, str) or name == MASTER_GROUP:
        raise ValueError(f'its name must be a string other than "{MASTER_GROUP}"')
    if not isinstance(spec.config, Mapping):
        raise ValueError(f"config = {spec.config!r:.80}: must be a dict")
    check_type("kind", spec.kind, str)
    if spec.kind not in kinds:
        known = ", ".join(sorted(kinds)) or "none are defined; set `worker` in the class of the job master"
        raise ValueError(f"kind = {spec.kind!r}: must be one of the kinds of the job type: {known}")


def options_of(spec: WorkerSpec) -> dict[str, Any]:
    """Return the checked options of a worker. Raises InvalidArgument."""
    return check_options({name: getattr(spec, name) for name in sorted(WORKER.options)}, WORKER)


def _group(master: About, name: str, spec: WorkerSpec) -> GroupSpec:
    try:
        config = msgpack.encode(dict(spec.config))
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise ValueError(f"config cannot be encoded: {error}") from None
    work = Framework(master.type, spec.kind, b"", master.path)
    group = GroupSpec(name, work, items=items_encode([Raw(config)]), retry=master.retry)
    group = with_call_options(group, options_of(spec), None)
    group = replace(group, selectors=(*group.selectors, advertised(master.type)))
    check_group(group)
    check_size(group)
    share_defaults(group)  # so that the new fields of a later release do not change the digest
    return replace(
        group, work=replace(work, config=_digest((replace(group, items=()), dict(spec.config), master.files)))
    )


def _digest(value: Any) -> bytes:
    try:
        data = msgpack.encode(value, order="sorted")  # the order of a set differs in each process
    except TypeError:  # keys that cannot be sorted
        data = msgpack.encode(value)
    return sha256(data).digest()[:DIGEST_BYTES]
