"""The limits of Python functions: their names and keys, and the rule for plain calls."""

import functools
import inspect
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tiflow.base.annotations import signature_of
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.python import running
from tiflow.python.runner import Function, layers, name_of, options_of
from tiflow.spec import names
from tiflow.spec.deployed.apps import APP_VARIABLE, qualified_name
from tiflow.spec.limit_option import (
    item_key_reader,
    key_of,
    limit_arguments,
    limit_parameters,
    parameter_values,
    parse_limits,
)
from tiflow.spec.limits import LimitSpec, not_a_cost, parse_cost
from tiflow.spec.options import plain


def with_own_limit(given: Mapping[str, Any], function: Callable[..., Any] | str) -> dict[str, Any]:
    """Return checked options in which `concurrency` has become a `limit` with the name of the function."""
    options = dict(given)
    if "concurrency" not in options:
        return options
    own = {"name": _limit_name(function), "concurrency": options.pop("concurrency")}
    others = options.get("limit", [])
    if not isinstance(others, list):
        others = [others]
    return options | {"limit": [*others, own]}


def _limit_name(function: Any) -> str:
    """Return APP/FUNCTION in an app, as for a call by name, and otherwise module:qualname. A script is named after
    its file, so that different scripts share no limit."""
    if isinstance(function, str):
        return function
    if isinstance(function, Function) and function.is_command:
        return function.function.limit_name  # type: ignore[no-any-return,union-attr]
    while isinstance(function, functools.partial):
        function = function.func
    module = getattr(function, "__module__", None) or type(function).__module__
    name = getattr(function, "__qualname__", type(function).__qualname__)
    if name.endswith("<lambda>"):
        raise InvalidArgument("concurrency: a lambda has no name for its limit; use def, or a tiflow.Limit")
    if app := os.environ.get(APP_VARIABLE):
        deployed = qualified_name(module, name_of(function))
        if deployed not in running.own_app().qualified:
            original = getattr(function, "_origin", function)  # a copy may have the name of a step
            deployed = options_of(original).get("name", name_of(function))
        return f"{names.bare(app)}/{deployed}"
    code = getattr(list(layers(function))[-1], "__code__", None)
    if module == "__main__" and code is not None:
        stem = os.path.splitext(os.path.basename(code.co_filename))[0]
        if stem[:1].isalpha():  # the cells of a notebook have numbers, which change with each edit
            module = stem
    return f"{module}:{name}"


class KeyReader:
    """Finds the keys and the costs of a function's limits in the arguments of its calls.

    Raises:
        InvalidArgument: The key or the cost of a limit is not a parameter of the function.
    """

    _is_command = False
    _limits: Sequence[LimitSpec] = ()
    _arguments: Sequence[str] = ()  #: see `limit_arguments`

    def __init__(self, function: Callable[..., Any] | str, given: Mapping[str, Any]) -> None:
        self.names: list[str] = []  #: see `limit_parameters`
        self._costs: dict[str, str] = {}  #: for each parameter that is a cost, the name of its limit
        self._signature: inspect.Signature | None = None  #: None if only the name of the function is known
        if "limit" in given:
            self._limits = limits = parse_limits(given["limit"], "limit")
            self.names, self._arguments = limit_parameters(limits), limit_arguments(limits)
            self._costs = {limit.cost: limit.name for limit in limits if limit.cost}
        if isinstance(function, Function):
            if function.is_command and self.names:
                self._is_command = True
                return
            function = function.function
        if not self.names or isinstance(function, str):
            return
        try:
            self._signature = signature_of(function)
        except ValueError:  # some built-in functions have no signature
            return
        parameters = self._signature.parameters.values()
        known = [one.name for one in parameters if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)]
        for name in self._arguments:
            if name not in known:
                field = "cost" if name in self._costs else "key"
                raise InvalidArgument(
                    f'limit.{field} = "{name}": is not a parameter of {name_of(function)}; its parameters are: '
                    f"{', '.join(known) or 'none'}"
                )

    def keys(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[str, ...]:
        """Return the value of each of `names` in a call, as text. Raises InvalidArgument."""
        if not self.names:
            return ()
        if self._is_command:
            return item_key_reader(self._limits)(args[0], 0)
        values = kwargs
        if self._signature is not None:
            try:
                bound = self._signature.bind_partial(*args, **kwargs)
            except TypeError as error:
                raise InvalidArgument(f"the arguments do not fit the function: {error}") from None
            bound.apply_defaults()
            values = bound.arguments
        for name in self._costs:
            if not _is_cost(values.get(name)):
                raise InvalidArgument(not_a_cost(name, self._costs[name]))
        for name in self._arguments:
            if name not in values:
                raise InvalidArgument(f"argument {name}: is the key of a limit, but is missing; pass it by name")
        texts = {name: key_of(values[name], f"argument {name}") for name in self._arguments}
        return parameter_values(self._limits, texts)


def _is_cost(value: object) -> bool:
    try:
        return parse_cost(key_of(value)) is not None
    except InvalidArgument:
        return False


def is_callee(function: Function, callee: object) -> bool:
    """Whether the worker itself has called this function, given the value of `running.callee` at that call."""
    return any(isinstance(layer, Function) and layer.function is function.function for layer in layers(callee))


def check_plain_call(function: Function) -> None:
    """Raise FailedPrecondition if a plain call on the cluster would bypass the function's limits.

    Two kinds of plain calls are allowed: the worker's own call of the function, and a call whose limits the running
    attempt already holds. A rate limit or a keyed limit cannot be shared in this way.
    """
    options = function._explicit_options
    if not ("limit" in options or "concurrency" in options):
        return
    task = running.own_task_spec()
    if task is None:
        return
    if is_callee(function, running.callee.get()):
        running.callee.set(None)
        return
    given = with_own_limit(
        {name: plain(options[name]) for name in ("limit", "concurrency") if name in options}, function
    )
    held = {use.limit.name for use in task.limits if _can_share(use.limit)}
    name = function.__name__
    for limit in parse_limits(given["limit"], "limit"):
        if limit.name not in held or not _can_share(limit):
            raise FailedPrecondition(
                f"a plain call of {name} would bypass the limit {limit.name}; use {name}.submit(...).result(), or "
                f"{name}.options(limit=None, concurrency=None)(...) to run it here without its limits"
            )


def _can_share(limit: LimitSpec) -> bool:
    return limit.rate is None and not limit.parameters
