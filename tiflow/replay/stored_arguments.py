"""Loads the arguments of a job outside of that job: for its follow-up, and for `Job.arguments`."""

from collections.abc import Callable
from typing import Any

from msgspec import convert, msgpack

from tiflow.python import encoding
from tiflow.python.pickling import input_jobs
from tiflow.python.pickling.packing import Fetch
from tiflow.python.workflows import WorkflowItem
from tiflow.replay.data import load_call
from tiflow.spec.arguments import Arguments
from tiflow.spec.model import Blob


def load_arguments(
    arguments: Arguments, fetch: Fetch, load_json: Callable[[bytes], Any], *, is_workflow: bool, as_result: bool
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return (args, kwargs), in which ids replace jobs. See `load_call` for `as_result`."""
    blocks = arguments.items or [fetch(one.blob) for one in arguments.attachments if one.role == "items"]
    if not blocks:
        return (), {}
    (item,) = msgpack.decode(blocks[0])
    with input_jobs.as_ids():
        args, kwargs = _load_item(item, fetch, load_json, is_workflow=is_workflow, as_result=as_result)
    return tuple(args), kwargs


def _load_item(
    item: Any, fetch: Fetch, load_json: Callable[[bytes], Any], *, is_workflow: bool, as_result: bool
) -> Any:
    """`tiflow.python.encoding` describes the kinds of items."""

    def read(data: bytes | Blob) -> bytes:
        return bytes(fetch(data)) if isinstance(data, Blob) else data

    if not isinstance(item, msgpack.Ext):
        if not is_workflow:
            return (item,), {}
        given = convert(item, WorkflowItem)
        if given.pickled:
            return load_call(read(given.pickled), fetch, as_result=as_result)
        return given.args, given.kwargs
    if item.code == encoding.ARGUMENTS:
        return msgpack.decode(item.data)
    if item.code == encoding.CALL:
        return load_call(encoding.call_parts(item.data)[2], fetch, as_result=as_result)
    if item.code == encoding.JSON:
        return load_json(read(encoding.json_text_of(item)))
    raise ValueError("they depend on a job that is not available here")
