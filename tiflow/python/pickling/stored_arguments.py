"""Loads the stored arguments of a job for its follow-up, for `Job.arguments`, and for a workflow called by name."""

import io
import pickle
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from msgspec import convert, msgpack

from tiflow.errors import FailedPrecondition
from tiflow.python import calls, encoding
from tiflow.python.pickling import input_jobs, manifest, packing, script
from tiflow.python.pickling.packing import Fetch
from tiflow.python.workflows import WorkflowItem
from tiflow.spec.arguments import Arguments
from tiflow.spec.model import Blob

Load: TypeAlias = Callable[..., Any] | None


def load_arguments(
    arguments: Arguments, fetch: Fetch, load_json: Callable[[bytes], Any], *, is_workflow: bool, load: Load = None
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return (args, kwargs), in which ids replace jobs. See `load_call` for `load`."""
    blocks = arguments.items or [fetch(one.blob) for one in arguments.attachments if one.role == "items"]
    if not blocks:
        return (), {}
    (item,) = msgpack.decode(blocks[0])
    with input_jobs.as_ids():
        args, kwargs = _load_item(item, fetch, load_json, is_workflow=is_workflow, load=load)
    return tuple(args), kwargs


def _load_item(item: Any, fetch: Fetch, load_json: Callable[[bytes], Any], *, is_workflow: bool, load: Load) -> Any:
    """`tiflow.python.encoding` describes the kinds of items."""

    def read(data: bytes | Blob) -> bytes:
        return bytes(fetch(data)) if isinstance(data, Blob) else data

    if not isinstance(item, msgpack.Ext):
        if not is_workflow:
            return (item,), {}
        given = convert(item, WorkflowItem)
        if given.pickled:
            return load_call(read(given.pickled), fetch, load)
        return given.args, given.kwargs
    if item.code == encoding.ARGUMENTS:
        return msgpack.decode(item.data)
    if item.code == encoding.CALL:
        return load_call(encoding.call_parts(item.data)[2], fetch, load)
    if item.code == encoding.JSON:
        return load_json(read(encoding.json_text_of(item)))
    raise ValueError("they depend on a job that is not available here")


def load_call(pickled: bytes, fetch: packing.Fetch, load: Load = None) -> Any:
    """Load the pickle or the package of arguments that a client has encoded for a task.

    A client passes `load_as_result` or `allow_list.loads`, so that it keeps its own `__main__` and its own classes.
    """
    load, load_input = load or _load, load or pickle.loads
    if pickled[:1] != packing.PACKED:
        return load(pickled)
    package = packing.decode(pickled, fetch)
    buffers = [fetch(blob) for blob in package.buffers]
    packing.set_inputs([calls.unpack(one, fetch, load_input) for one in package.inputs])
    try:
        return load(packing.content(package, fetch), buffers, package.skipped)
    finally:
        packing.set_inputs(())


def load_as_result(pickled: bytes, buffers: Sequence[Any] = (), skipped: int = 0) -> Any:
    if pickled[:1] == script.CONTINUED:
        raise FailedPrecondition("the arguments share objects with their function, so only a worker can load them")
    unpickler = pickle.Unpickler(io.BytesIO(pickled), buffers=buffers)
    for _ in range(skipped):
        unpickler.load()
    return unpickler.load()


def _load(pickled: bytes, buffers: Sequence[Any] = (), skipped: int = 0) -> Any:
    if manifest.groups_in(pickled):  # the call of a script's task brings variables, which later calls must not see
        script.replace_main()
        script.current().is_spent = True
    return script.Loader().load(pickled, buffers, skipped)
