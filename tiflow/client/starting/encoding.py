"""Converts the arguments of the client's methods into the work and the items of a job."""

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from functools import lru_cache
from itertools import islice, starmap
from threading import Event
from types import MappingProxyType
from typing import Any, NamedTuple

from msgspec import Raw, msgpack
from msgspec.structs import replace

from tiflow.client.shipping import program
from tiflow.client.shipping.packed_calls import SHARED_BYTES_MIN, Attachments, CallPacker, Packed, SharingPacker
from tiflow.client.shipping.uploads import Upload
from tiflow.errors import FailedPrecondition, InvalidArgument, TiflowError
from tiflow.python import calls, previews, running
from tiflow.python.encoding import call_item, encode_plain, plain_arguments
from tiflow.python.many import refuse_strings
from tiflow.python.pickling import culprits, pickler, versions
from tiflow.python.specs import current_directory
from tiflow.rpc.api.executors import ListExecutors
from tiflow.rpc.request_timeouts import Wait
from tiflow.rpc.to_masters import MasterChannel
from tiflow.spec.failures import describe
from tiflow.spec.model import (
    CURRENT_RULES,
    ITEMS_PER_BLOCK,
    TASKS_PER_JOB_MAX,
    Attachment,
    JobSpec,
    Python,
    Selector,
    TaskSpec,
)
from tiflow.spec.options import Place, check_options, with_call_options
from tiflow.spec.selectors import can_match, matches
from tiflow.spec.validate import check_job_fields, check_task_spec

ITEM_BYTES_MAX = 1 << 20  #: a larger item is a blob of its own; smaller ones share pages
_SIMPLE = frozenset({int, float, str, bool, type(None)})


class ArgumentsItem(NamedTuple):
    """An item that holds all arguments of a call. Any other item is the only argument."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]


def checked_options(options: Mapping[str, Any], place: Place) -> Mapping[str, Any]:
    """Like `check_options`, but the most common options are checked only once."""
    if not _SIMPLE.issuperset(map(type, options.values())):  # other values may change
        return check_options(options, place)
    return _checked_once(place, **options)


@lru_cache(maxsize=256, typed=True)
def _checked_once(place: Place, /, **options: Any) -> Mapping[str, Any]:
    return MappingProxyType(check_options(options, place))


def check_traveling(options: Mapping[str, Any]) -> None:
    """Finish the check of the options that travel with a call, for a quick error. Raises InvalidArgument."""
    if "labels" in options:
        check_job_fields(JobSpec("any", labels=options["labels"]))
    if not options.keys().isdisjoint(("env", "secrets", "gpu", "resources", "selectors")):
        check_task_spec(with_call_options(TaskSpec(Python("any:function")), options, None))


def python_work(
    function: str | Callable[..., Any],
    items: Iterable[Any],
    path: Sequence[str] | None,
    upload: Upload,
    *,
    takes_jobs: bool = False,
    inline_bytes: int = ITEM_BYTES_MAX,
) -> tuple[Python, tuple[bytes, ...], tuple[Attachment, ...]]:
    """Return the work that calls `function`, the encoded items, and the blobs of large values. This waits for any
    futures among the items. For `takes_jobs` and `inline_bytes`, see `CallPacker`.

    Raises InvalidArgument if the function or an item cannot be pickled, and the errors of `upload` and the futures.
    """
    refuse_strings([items])
    packer, attachments = CallPacker(upload, inline_bytes, takes_jobs=takes_jobs), Attachments()
    work, pickled = function_work(function, path, packer, attachments, may_change=not isinstance(items, Sized))
    blocks, has_pickles = encode_items(items, function, pickled, packer, attachments)
    if has_pickles or pickled is not None:
        work = replace(work, main=pickler.dump_main(), python=versions.PYTHON, cloudpickle=calls.CLOUDPICKLE)
        work = replace(work, input_jobs=attachments.input_jobs())
    return work, blocks, attachments.result()


def function_work(
    function: str | Callable[..., Any],
    path: Sequence[str] | None,
    packer: CallPacker,
    attachments: Attachments,
    *,
    may_change: bool = False,
) -> tuple[Python, calls.PickledFunction | None]:
    """Return the part of `python_work` that does not depend on the items, and the pickle of the function, if any."""
    name, pickled, own_path = _reference(function, packer, may_change=may_change)
    path = tuple(own_path if path is None else path)
    functions = (attachments.encode(pickled.pickled),) if pickled else ()
    work = Python(name, path, functions, program=program.current(path), rules=CURRENT_RULES)
    if isinstance(function, str):
        work = replace(work, options=())
    return work, pickled


def encode_items(
    items: Iterable[Any],
    function: object,
    pickled: calls.PickledFunction | None,
    packer: CallPacker,
    attachments: Attachments,
) -> tuple[tuple[bytes, ...], bool]:
    """Return the blocks of the items, and whether any of them needs this Python. Their blobs go to `attachments`."""
    is_complete, source = isinstance(items, Sequence), iter(items)
    is_single = type(items) is list and len(items) == 1
    by_value, sharing = False, None if is_single else SharingPacker(packer)
    blocks: list[bytes] = []

    def encode(index: int, item: object) -> Raw:
        nonlocal by_value
        plain = _plain_item(item)
        data: Any = plain
        if data is None or len(data) > ITEM_BYTES_MAX:
            by_value, data = True, pickle_item(item, index, function, pickled, packer)
        elif len(data) > packer.inline_bytes:  # every Python can load plain values, without the function's objects
            data = pickle_item(item, index, function, None, packer)
        if sharing is not None and isinstance(data, Packed):
            sharing.share(data)
        elif sharing is not None and len(data) > _copied_bytes_max(item, is_plain=data is plain):
            split = pickle_item(item, index, function, None if data is plain else pickled, sharing)
            data = split if sharing.share(split) else data
        if plain is not None and data is plain:
            return Raw(plain)
        dumped = attachments.encode(data, index)
        return Raw(msgpack.encode(call_item(0, dumped, previews.describe_arguments(*_arguments_in(item)))))

    # Items of a list are encoded in blocks, which is faster. A generator may change an item after it has yielded it.
    while True:
        block: Iterable[Any] = islice(source, ITEMS_PER_BLOCK)
        data = None
        if is_complete:
            block = list(block)
            # a block would copy a large item that is repeated, before its size is known
            if len(block) < 2 or len(encode_plain(block[0]) or b"") <= SHARED_BYTES_MIN:
                data = encode_plain(block)
        if data is None or len(data) > ITEM_BYTES_MAX:
            block = list(starmap(encode, enumerate(block, len(blocks) * ITEMS_PER_BLOCK)))
            data = msgpack.encode(block)
        if not block:
            break
        blocks.append(data)
        if len(blocks) > TASKS_PER_JOB_MAX // ITEMS_PER_BLOCK + 1:  # a generator may be endless
            raise InvalidArgument(
                f"items: must be at most {TASKS_PER_JOB_MAX}; process several items per task, or use more jobs"
            )
    return tuple(blocks), by_value


def _copied_bytes_max(item: object, *, is_plain: bool) -> int:
    """The masters can show a call's only argument in full, as long as it stays plain."""
    return previews.DECODED_BYTES_MAX if is_plain and type(item) is not ArgumentsItem else SHARED_BYTES_MIN


def _arguments_in(item: object) -> ArgumentsItem:
    return item if type(item) is ArgumentsItem else ArgumentsItem((item,), {})


def _plain_item(item: object) -> bytes | None:
    """Encode the arguments of a call if they are plain."""
    if type(item) is not ArgumentsItem:
        return encode_plain(item)
    if len(item.args) == 1 and not item.kwargs:
        return encode_plain(item.args[0])
    plain = plain_arguments(item.args, item.kwargs)
    return plain and msgpack.encode(plain)


def pickle_item(
    item: object, index: int | None, function: object, pickled: calls.PickledFunction | None, packer: calls.Packer
) -> Any:
    """Pickle the arguments of a call. `index` is None unless the call is part of a map. Raises InvalidArgument,
    which names the argument by its parameter if `function` has a signature."""
    name = "the arguments" if index is None else f"items[{index}]"
    args, kwargs = _arguments_in(item)
    parts = item if type(item) is list or type(item) is tuple else (*args, *kwargs.values())
    try:
        if pickled is None:
            return calls.dump_item((args, kwargs), packer, name, parts)
        return pickled.dump_item((args, kwargs), parts, packer)
    except TiflowError:
        raise
    except Exception as error:  # a user's __reduce__ may raise anything
        problem = culprits.describe_arguments(function, args, kwargs, f"call {index}" if index else "")
        raise InvalidArgument(f"{problem}: {describe(error)}") from error


def _reference(
    function: str | Callable[..., Any], packer: CallPacker, *, may_change: bool
) -> tuple[str, calls.PickledFunction | None, tuple[str, ...]]:
    """Return (name, pickle, import directories) of a function. There is no pickle if the function can be imported."""
    if isinstance(function, str):
        return function, None, program.import_path([current_directory()])
    name = getattr(function, "__qualname__", type(function).__qualname__)
    module_name = getattr(function, "__module__", None) or type(function).__module__
    if not calls.has_name(function):
        try:
            pickled = calls.PickledFunction(function, packer, may_change=may_change)
        except TiflowError:
            raise
        except Exception as error:  # as above
            problems = [describe(error), *culprits.describe_function(function)]
            raise InvalidArgument(f"function = {function!r}: cannot be pickled: {'; '.join(problems)}") from error
        pickled.warn_of_copies()
        return f"{module_name}:{name}", pickled, program.import_path()
    file = getattr(sys.modules[module_name], "__file__", None)
    return f"{module_name}:{name}", None, program.import_path(program.root_of(module_name, file))


def usable_slots(
    masters: MasterChannel, selectors: tuple[Selector, ...], stop: Event | None = None, wait: Wait | None = None
) -> int:
    """Count the slots of matching executors. Raises FailedPrecondition if all run another minor version of Python."""
    listed = masters.call(ListExecutors(), stop=stop, wait=wait)
    others = tuple(selector for selector in selectors if selector.key != versions.LABEL and can_match(selector))
    matching = [each for each in listed if each.state == "alive" and matches(others, each.labels)]
    if running.has_other_python and all(selector.key != versions.LABEL for selector in selectors):
        return sum(each.slots for each in matching)  # see `specs.brings_python`
    found = {each.labels[versions.LABEL] for each in matching}
    if found and versions.PYTHON not in found:
        remote = ", ".join(sorted(found))
        raise FailedPrecondition(
            f"this process runs Python {versions.PYTHON}, but the executors run {remote}; the minor versions must be "
            "the same"
        )
    return sum(each.slots for each in matching if each.labels[versions.LABEL] == versions.PYTHON)
