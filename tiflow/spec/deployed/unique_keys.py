"""Fills in the placeholders of a decorator's `unique` key, such as "sync-{user}".

The leader does this for a call by name, and the caller does it for any other call. Both use the texts that the keys
of limits have (`limit_option.key_of`), so a call has the same key however it is started.
"""

from collections.abc import Sequence
from itertools import takewhile

from tiflow.spec.deployed.signatures import (
    POSITIONAL_ONLY,
    POSITIONAL_OR_KEYWORD,
    VAR_KEYWORD,
    VAR_POSITIONAL,
    Parameter,
)
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.idempotency_keys import derive_key
from tiflow.spec.limits import Placeholders
from tiflow.spec.model import UNIQUE_CHARS_MAX

#: How positional arguments reach a function: as they are, through a decorator that may add arguments, or through a
#: decorator that has positional parameters of its own.
DIRECT, FORWARDED, REARRANGED = range(3)


class KeyPattern:
    """The `unique` key in the decorator of a function with these parameters.

    Raises:
        InvalidField: A placeholder is not a parameter, or the whole key is the name of a parameter.
    """

    def __init__(self, text: str, parameters: Sequence[Parameter], passing: int = DIRECT) -> None:
        self._text, self._parameters, self._passing = text, parameters, passing
        known = [one.name for one in parameters if one.kind not in (VAR_POSITIONAL, VAR_KEYWORD)]
        if text in known:
            reason = f'is the same key for all calls; write "{{{text}}}" to use the argument, or choose another key'
            raise InvalidField("unique", reason, text)
        self._placeholders = Placeholders(text, "unique")
        self._names = self._placeholders.names
        if not set(known).issuperset(self._names):
            reason = (
                f"each placeholder must be just the name of a parameter ({', '.join(known)[:300] or 'none'}); "
                "correct it, or pass the finished key to .options(unique=...)"
            )
            raise InvalidField("unique", reason, text)

    def fill(self, positional: int, keywords: Sequence[str], keys: Sequence[tuple[str, ...]], *, is_map: bool) -> str:
        """Return the key of a call. The arguments are fields of `CallDetails`. Raises InvalidArgument."""
        if not self._names:
            return self._placeholders.fill(())
        values = {}
        for index, parameter in enumerate(self._parameters):
            if parameter.name not in self._names:
                continue
            number = self._find_argument(index, positional, keywords)
            if number is None:
                values[parameter.name] = parameter.default_key
            elif is_map and number < positional:
                reason = (
                    f"a map is one job with one key, but each item has its own {parameter.name}; start a job for "
                    "each item, or pass a key or None to .options(unique=...)"
                )
                raise InvalidField("unique", reason, self._text)
            elif number < len(keys) and keys[number]:
                values[parameter.name] = keys[number][0]

        texts = []
        for name in self._names:
            value = values.get(name)
            if value is None:
                reason = (
                    f"the argument {name} must be a string, a number, a UUID, a date or a short tuple of these; pass "
                    "an id instead, or pass the finished key to .options(unique=...)"
                )
                raise InvalidField("unique", reason, self._text)
            texts.append(value)
        return _shortened(self._placeholders.fill(texts))

    def _find_argument(self, index: int, positional: int, keywords: Sequence[str]) -> int | None:
        """Return the number of the argument for a parameter; None if the call omits it. Raises InvalidField."""
        parameter = self._parameters[index]
        if parameter.name in keywords and parameter.kind != POSITIONAL_ONLY:
            return positional + keywords.index(parameter.name)
        if positional and not self._is_position_certain(index, positional, keywords):
            reason = (
                f"another decorator of the function may move its positional arguments; pass {parameter.name} by "
                "keyword, or pass the finished key to .options(unique=...)"
            )
            raise InvalidField("unique", reason, self._text)
        if index < positional and parameter.kind <= POSITIONAL_OR_KEYWORD:
            return index
        return None

    def _is_position_certain(self, index: int, positional: int, keywords: Sequence[str]) -> bool:
        if self._passing != FORWARDED:
            return self._passing == DIRECT
        if self._parameters[index].kind > VAR_POSITIONAL:
            return True
        # The parameters of the key come from the caller, so a decorator can only supply one of the others.
        if all(one.name in self._names for one in self._parameters[:index]):
            return True
        # An added argument would need a free position after the caller's arguments.
        free = list(takewhile(lambda one: one.kind <= VAR_POSITIONAL and one.name not in keywords, self._parameters))
        return len(free) == positional and free[-1].kind != VAR_POSITIONAL


def _shortened(key: str) -> str:
    if len(key) < UNIQUE_CHARS_MAX:
        return key
    suffix = f"~{derive_key(key)}"
    return key[: UNIQUE_CHARS_MAX - len(suffix)] + suffix
