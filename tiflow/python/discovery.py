"""Finds the tasks and workflows in the modules of an app.

`tiflow deploy` runs `describe_app` as a task with the code, packages and variables of the new version. So the machine
that deploys never imports the app, and a version that does not import on an executor never becomes current.
"""

import ast
import importlib
import inspect
import os
import pkgutil
from collections.abc import Iterable, Iterator
from types import ModuleType
from typing import Any, Literal

from msgspec import Struct, msgpack
from msgspec.structs import replace

from tiflow.errors import InvalidArgument
from tiflow.python import running
from tiflow.python.raised import Raised
from tiflow.python.runner import Function
from tiflow.python.signatures import parameters_of
from tiflow.python.workflows import follow_ups_of
from tiflow.spec.deployed.apps import SUMMARY_CHARS_MAX
from tiflow.spec.deployed.signatures import DEFAULT_CHARS_MAX, Parameter
from tiflow.spec.limit_option import parse_limits
from tiflow.spec.model import JobSpec
from tiflow.spec.options import FOLLOW_UPS, plain, without_retry_functions

FOLLOW_UP_RULE = "in an app, it must be a task, a workflow, a URL, or a command that is installed on the executors"


class Found(Struct, frozen=True):
    """The description of a task or a workflow."""

    target: str  #: module:qualified.name
    is_workflow: bool
    parameters: tuple[Parameter, ...]
    options: dict[str, Any]  #: as a job file would have them, without `follow_ups`
    follow_ups: dict[Literal["on_failure", "on_success"], str]  #: the names of the functions in these options
    summary: str  #: the first paragraph of its docstring
    on_abort: str = ""  #: see `AppFunction`


class Description(Struct, frozen=True):
    """The functions of an app by name, or the error that prevented finding them."""

    functions: dict[str, Found] = {}
    error: str = ""
    traceback: str = ""


def describe_app(modules: list[str]) -> bytes:
    """Import the modules of an app, and return a `Description` in msgpack."""
    for name in modules:
        try:
            with running.importing():
                importlib.import_module(name)
        except (Exception, SystemExit) as error:  # noqa: BLE001  the user's code may raise anything
            raised = Raised.capture(error)
            reason = f"module {name} cannot be imported: {raised.description}"
            return msgpack.encode(Description(error=reason, traceback=raised.trace))
    try:
        _check_django_paths()
        functions = {name: _describe(function) for name, function in find_functions(modules).items()}
    except (InvalidArgument, TypeError) as error:
        return msgpack.encode(Description(error=str(error)))
    return msgpack.encode(Description(functions))


def _check_django_paths() -> None:
    """Raise InvalidArgument if Django would store data in the worker's copy of the app, where it would be lost."""
    if not running.has_django():
        return
    copy = running.working_dir
    settings = [name for name, path in _django_paths() if (os.path.realpath(path) + os.sep).startswith(copy)]
    if settings:
        raise InvalidArgument(
            f"{' and '.join(settings)} must not depend on BASE_DIR or the current directory: tasks run in a copy of "
            "the project, so they would not see the web server's data, and what they write would be lost; use an "
            "absolute path in Django's settings, such as one below /var/tmp/mysite"
        )


def _django_paths() -> Iterator[tuple[str, str]]:
    """Yield the name and the path of each setting that makes Django write to the local disk."""
    from django.conf import settings

    for alias, database in settings.DATABASES.items():
        path = str(database.get("NAME", ""))
        is_sqlite = database.get("ENGINE", "").endswith(("sqlite3", "spatialite"))
        # it is listed in `inputs`, so tasks are meant to read it
        is_deployed = os.path.isfile(path) and os.path.getsize(path) > 0
        if is_sqlite and path and not path.startswith((":memory:", "file:")) and not is_deployed:
            yield f'DATABASES["{alias}"]["NAME"]', path
    storage = getattr(settings, "STORAGES", {}).get("default", {})
    if settings.MEDIA_ROOT and storage.get("BACKEND", "").endswith(".FileSystemStorage"):
        yield "MEDIA_ROOT", storage.get("OPTIONS", {}).get("location", settings.MEDIA_ROOT)


def find_functions(modules: Iterable[str]) -> dict[str, Function]:
    """Import modules, and return their tasks, workflows and follow-ups by name.

    Raises:
        InvalidArgument: Two functions have the same name, or a module defines no task or workflow.
        TypeError: A function has another decorator above the tiflow decorator.
    """
    pending = []
    for name in modules:
        own = list(_functions_in(importlib.import_module(name)))
        if not own:
            raise InvalidArgument(
                f"modules: {name} defines no task or workflow; put @tiflow.task or @tiflow.workflow above a function "
                "at its top level, or remove the module from the list"
            )
        pending += own
    found: dict[str, Function] = {}
    while pending:
        function = pending.pop()
        known = found.get(function.__name__)
        if known is None:
            function.check_outermost()
            found[function.__name__] = function
            pending += follow_ups_of(function).values()
            if hasattr(function, "tiflow_on_abort"):
                pending.append(function.tiflow_on_abort)
        elif _target(known) != _target(function):
            raise InvalidArgument(
                f"{_target(function)} and {_target(known)} would both be deployed as {function.__name__}; rename one "
                "of them"
            )
        elif known.explicit_options != function.explicit_options:
            raise InvalidArgument(
                f"{_target(function)} would be deployed twice with different options; set them in its decorator"
            )
    return dict(sorted(found.items()))


def _functions_in(module: ModuleType) -> Iterator[Function]:
    """Yield the functions that a module or its submodules define. Functions imported from elsewhere are skipped,
    because their schedules would otherwise run in every app that imports them."""
    for value in list(vars(module).values()):
        if hasattr(type(value), "tiflow_task"):  # the task of another framework, such as Django
            value = value.tiflow_task
        if not issubclass(type(value), Function):  # isinstance would evaluate lazy objects
            continue
        if value.is_command:  # it has no code to deploy, and the app's functions send it with each call
            continue
        if isinstance(value.target, Function):  # `value` may be a copy with other options
            value = value.target
            if not f"{value.__module__}.".startswith(f"{module.__name__}."):
                continue
        yield value


def _target(function: Function) -> str:
    return f"{function.__module__}:{function.__qualname__}"


def _describe(function: Function) -> Found:
    target = _target(function)
    try:
        imported = pkgutil.resolve_name(target)
    except (ValueError, AttributeError, ImportError):
        raise InvalidArgument(
            f"{target}: workers cannot import it by this name; define it with `def` at the top level of its module"
        ) from None
    follow_ups: dict[Any, str] = {key: other.__name__ for key, other in follow_ups_of(function).items()}
    options = {key: plain(value) for key, value in function.explicit_options.items() if key not in follow_ups}
    for key in FOLLOW_UPS:
        if isinstance(options.get(key), JobSpec) or callable(options.get(key)):
            raise InvalidArgument(f"{target}: {key}: {FOLLOW_UP_RULE}")
    if "retry_on" in options:
        options["retry_on"] = without_retry_functions(options["retry_on"])
    signed = imported if isinstance(function.function, str) else function
    written = _written_defaults(signed)
    parameters = tuple(
        replace(parameter, default=written.get(parameter.name, ""))
        for parameter in _without_unused_defaults(parameters_of(signed), options)
    )
    summary = (inspect.getdoc(inspect.unwrap(signed)) or "").partition("\n\n")[0]
    found = Found(target, function.is_workflow, parameters, options, follow_ups, _line(summary, SUMMARY_CHARS_MAX))
    if hasattr(function, "tiflow_on_abort"):
        return replace(found, on_abort=function.tiflow_on_abort.__name__)
    return found


def _written_defaults(function: Any) -> dict[str, str]:
    """Return the source code of each parameter's default. Unlike the default's value, the source reveals nothing that
    is not already in the app's files."""
    try:
        tree = ast.parse(inspect.getsource(function))
    except (OSError, TypeError, SyntaxError):
        return {}
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            positional = node.args.posonlyargs + node.args.args
            pairs = [
                *zip(reversed(positional), reversed(node.args.defaults), strict=False),
                *zip(node.args.kwonlyargs, node.args.kw_defaults, strict=True),
            ]
            return {one.arg: _line(ast.unparse(default), DEFAULT_CHARS_MAX) for one, default in pairs if default}
    return {}


def _line(text: str, chars_max: int) -> str:
    printable = "".join(filter(str.isprintable, " ".join(text.split())))
    if len(printable) > chars_max:
        return printable[: chars_max - 1] + "…"
    return printable


def _without_unused_defaults(parameters: Iterable[Parameter], options: dict[str, Any]) -> Iterator[Parameter]:
    """Keep only the defaults that are keys of limits. Other defaults must not leave this process, because they may
    be secrets, as in ``password=settings.PASSWORD``."""
    keys = {limit.key for limit in parse_limits(options.get("limit") or [], "limit")}
    for parameter in parameters:
        if parameter.name in keys:
            yield parameter
        else:
            yield replace(parameter, default_key=None)
