"""Fills in the placeholders of a decorator's `unique` key, such as "sync-{user}".

The leader does this for a call by name, and the caller does it for any other call. Both use the texts that the keys
of limits have (`limit_option.key_of`), so a call has the same key however it is started.
"""

from collections.abc import Sequence
from string import Formatter

from msgspec import json

from tiflow.spec.deployed.signatures import VAR_KEYWORD, VAR_POSITIONAL, Parameter, match_arguments
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.keys import derive_key
from tiflow.spec.model import UNIQUE_CHARS_MAX


class KeyPattern:
    """The `unique` key in the decorator of a function with these parameters.

    Raises:
        InvalidField: A placeholder is not a parameter, or the whole key is the name of a parameter.
    """

    def __init__(self, text: str, parameters: Sequence[Parameter]) -> None:
        self._text, self._parameters = text, parameters
        self._names: list[str] = []
        self._literals = [""]  #: the text before the first placeholder, and after each placeholder
        known = [one.name for one in parameters if one.kind not in (VAR_POSITIONAL, VAR_KEYWORD)]
        if text in known:
            reason = f'is the same key for all calls; write "{{{text}}}" to use the argument, or choose another key'
            raise InvalidField("unique", reason, text)
        try:
            parts = list(Formatter().parse(text))
        except ValueError:
            raise InvalidField("unique", "has an unmatched brace; write {{ or }} for a literal brace", text) from None

        for literal, name, format, conversion in parts:
            self._literals[-1] += literal
            if name is None:
                continue
            if name not in known or format or conversion:
                reason = (
                    f"each placeholder must be just the name of a parameter ({', '.join(known)[:300] or 'none'}); "
                    "correct it, or pass the finished key to .options(unique=...)"
                )
                raise InvalidField("unique", reason, text)
            self._names.append(name)
            self._literals.append("")

    def fill(self, positional: int, keywords: Sequence[str], keys: Sequence[tuple[str, ...]], *, is_map: bool) -> str:
        """Return the key of a call. The arguments are those of `CallDetails`. Raises InvalidArgument."""
        key = self._literals[0]
        if not self._names:
            return key
        values = {parameter.name: parameter.default_key for parameter in self._parameters}
        for number, parameter in enumerate(match_arguments(self._parameters, positional, keywords)):
            if is_map and number < positional and parameter.name in self._names:
                reason = (
                    f"a map is one job with one key, but each item has its own {parameter.name}; start a job for "
                    "each item, or pass a key or None to .options(unique=...)"
                )
                raise InvalidField("unique", reason, self._text)
            values[parameter.name] = None
            if number < len(keys) and keys[number]:
                values[parameter.name] = keys[number][0]

        for number, name in enumerate(self._names, 1):
            value, following = values[name], self._literals[number]
            if value is None:
                reason = (
                    f"the argument {name} must be a string, a number, a UUID, a date or a short tuple of these; pass "
                    "an id instead, or pass the finished key to .options(unique=...)"
                )
                raise InvalidField("unique", reason, self._text)
            # Quotes show where a value ends. Otherwise "{a}-{b}" would give ("x-y", "z") the key of ("x", "y-z").
            has_unclear_end = number < len(self._names) and following[:1] in value
            if has_unclear_end or not value or value.startswith('"'):
                value = json.encode(value).decode()
            key += value + following
        return _shortened(key)


def _shortened(key: str) -> str:
    if len(key) < UNIQUE_CHARS_MAX:
        return key
    suffix = f"~{derive_key(key)}"
    return key[: UNIQUE_CHARS_MAX - len(suffix)] + suffix
