"""The options that the caller of a function passes. They override the options of its template, in every version."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.errors import InvalidArgument, PermissionDenied
from tiflow.spec.limit_option import key_of
from tiflow.spec.limits import short_key
from tiflow.spec.model import (
    CALLER_SETTINGS_MAX,
    INLINE_BYTES_MAX,
    CallDetails,
    JobSpec,
    Python,
    TaskSpec,
)
from tiflow.spec.option_kinds import (
    CALL_KINDS,
    DATA_OPTIONS,
    JOB_FIELDS,
    JOB_KINDS,
    KINDS,
    MERGED,
    PATHS,
    Caller,
    Steps,
)
from tiflow.spec.options import (
    BY_NAME,
    FOLLOW_UPS,
    NEED_RETRIES,
    RETRY_OPTIONS,
    START,
    WORKFLOW,
    check_options,
    plain,
    retry_functions,
    with_call_options,
)

#: the options that a caller cannot set
ONLY_DEPLOYED = tuple(name for name, kind in (CALL_KINDS | JOB_KINDS).items() if kind.caller is Caller.NO)
KEY_PARTS_MAX = 16  #: elements of a tuple that is the key of a limit
KEYS_MAX = 50_000  #: different keys of one argument of a map; they are stored with the job
TRAVELING = frozenset(name for name, kind in KINDS.items() if kind.caller is Caller.TRAVELS)
TRAVELING_BYTES_MAX = 1 << 10  #: larger options go into a template
_NEVER_LARGE = frozenset({int, float, str, bool, type(None)})
_DEFAULT_JOB = JobSpec("")


def traveling(given: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """Return the checked options that travel with a call. `names` are the options that its caller has set."""
    own = set(TRAVELING.intersection(names))
    if not own:
        return {}
    if not own.isdisjoint(RETRY_OPTIONS):  # they are only valid together
        own |= RETRY_OPTIONS
    options = {name: value for name, value in given.items() if name in own}
    with suppress(ValueError, OverflowError):  # the check of the template names a value that cannot be encoded
        if len(msgpack.encode(options)) <= TRAVELING_BYTES_MAX:
            return options
    return {}


def check_caller_options(options: Mapping[str, Any], *, is_new: bool = True) -> dict[str, Any]:
    """Check options as far as possible without knowing the function, and return them as JSON values.

    None is preserved, because it resets the decorator's option to the default. See `check_options` for `is_new`.

    Raises:
        TypeError: An option name is unknown.
        InvalidArgument: An option is invalid, or cannot apply to a call by name.
    """
    if not options:
        return {}
    if "concurrency" in options:
        raise InvalidArgument("concurrency: belongs to the deployed function; change it with `tiflow limit set`")
    for name in ONLY_DEPLOYED:
        if name in options:
            raise InvalidArgument(
                f"{name}: does not apply to a call by name; set it in [tool.tiflow] or in the decorator, and deploy"
            )
    if "retry_on" in options and retry_functions(options["retry_on"]):
        raise InvalidArgument("retry_on: a call by name cannot send a function; set it in the decorator, and deploy")
    for name in MERGED:
        if name in options and options[name] is None:
            raise InvalidArgument(f"{name} = None: a call by name can only add entries; remove it")
    given = check_options(options, BY_NAME, is_new=is_new)
    for name in FOLLOW_UPS:
        if name in given:
            given[name] = plain(given[name], name)
            if not isinstance(given[name], str | list | dict):
                raise InvalidArgument(
                    f"{name}: must be a URL, a command as a list, or a dict, in a call by name; to use a function, "
                    "set it in the decorator"
                )
    return dict.fromkeys(options.keys() & START.options) | given


def check_data_options(options: Iterable[str]) -> None:
    """Raise PermissionDenied unless the role `caller` may set the options with these names."""
    for name in options:
        if name not in DATA_OPTIONS:
            raise PermissionDenied(
                f"{name[:80]}: the role caller and an outbox that is data only cannot set this option; set it in the "
                f"decorator, and deploy. They can set {', '.join(sorted(DATA_OPTIONS))}"
            )


def with_caller_options(spec: JobSpec, options: Mapping[str, Any]) -> JobSpec:
    """Apply the caller's job options to the job of a deployed function, and record the others in `JobSpec.call`.

    Raises:
        InvalidArgument: An option is unknown or invalid, or does not apply to this function.
    """
    from tiflow.spec.job_file import with_job_options  # imported late: callers by name do not need it

    if not options:
        return spec
    given = _checked(spec, options)
    for name in sorted(options.keys() - given.keys()):
        if name == "delay":
            spec = replace(spec, delay_ms=0, start_at_ms=0)
        elif name in JOB_FIELDS or name in FOLLOW_UPS:
            field = JOB_FIELDS.get(name, name)
            spec = replace(spec, **{field: getattr(_DEFAULT_JOB, field)})
    spec = with_job_options(spec, given, None)
    return replace(spec, call=recorded(spec.call or CallDetails(), options, given))


def _checked(spec: JobSpec, options: Mapping[str, Any]) -> dict[str, Any]:
    for name in ("id", "project"):
        if name in options:
            raise InvalidArgument(f"{name}: is a field of the request, not an option")
    try:
        options = check_caller_options(options, is_new=False)  # only the sender knows whether they are new
    except TypeError as error:
        raise InvalidArgument(f"options: {error}") from None
    if spec.is_workflow:
        return check_options(options, WORKFLOW, is_new=False)
    has_retries = spec.task.retry.attempts not in (None, 1)
    return check_options(options, START._replace(is_retried=has_retries and "retries" not in options), is_new=False)


def recorded(call: CallDetails, options: Mapping[str, Any], given: Mapping[str, Any]) -> CallDetails:
    """Return a call that records the caller's options. `given` holds the checked values that are not None."""
    paths = {name for name in options if name in FOLLOW_UPS}
    for name in options:
        if name in MERGED:
            paths.update(f"{name}.{key}" for key in given.get(name, ()))
        elif name in PATHS:
            paths.add(PATHS[name])
    if "retries" in options and "retries" not in given:
        paths.update(PATHS[name] for name in NEED_RETRIES)
    if len(paths) > CALLER_SETTINGS_MAX:
        raise InvalidArgument(
            f"options: a caller can set at most {CALLER_SETTINGS_MAX} options and entries of {', '.join(MERGED)}, "
            f"got {len(paths)}; set them on the function instead, or pass them as arguments"
        )
    overrides = None
    if not CALL_KINDS.keys().isdisjoint(options):
        own = {name: value for name, value in given.items() if KINDS[name].steps is not Steps.CODE}
        overrides = with_call_options(TaskSpec(Python("app:function")), own, None)
    return replace(call, explicit=tuple(sorted(paths)), overrides=overrides)


def argument_keys(columns: Iterable[Sequence[Any]]) -> tuple[tuple[str, ...], ...]:
    """Return `CallDetails.keys`, given the values of each argument across the tasks.

    The caller does not know which arguments are limit keys, and a later version may choose different ones, so keys
    are computed for every argument that can be a key.
    """
    return tuple(map(_column_keys, columns))


def call_keys(values: Iterable[Any]) -> tuple[tuple[str, ...], ...]:
    """Like `argument_keys`, given the arguments of a single call."""
    keys: list[tuple[str, ...]] = []
    for value in values:
        if type(value) is str:  # a string is always a valid key
            keys.append((short_key(value),))
        else:
            keys.append(_column_keys((value,)))
    return tuple(keys)


def _column_keys(values: Sequence[Any]) -> tuple[str, ...]:
    if len(values) > KEYS_MAX:
        return ()
    if not _NEVER_LARGE.issuperset(map(type, values)) and any(map(_is_large, values)):
        return ()
    try:
        keys = tuple(map(key_of, values))
    except (InvalidArgument, ValueError, ArithmeticError):
        return ()
    if len(set(keys)) == 1:
        return keys[:1]
    return keys


def _is_large(value: object) -> bool:
    if isinstance(value, bytes):
        return len(value) > INLINE_BYTES_MAX
    if not isinstance(value, list | tuple):
        return False
    return len(value) > KEY_PARTS_MAX or any(isinstance(part, list | tuple) for part in value)
