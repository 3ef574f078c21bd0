"""Matches selectors against the labels of executors.

The leader's only thread matches regular expressions that users wrote. No pattern and no label can stall it, because
RE2 matches in linear time, and large patterns are refused.
"""

import re
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Any

from tiflow.errors import InvalidArgument
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import REGEX_CHARS_MAX, Selector

try:
    import re2
except ModuleNotFoundError:  # tiflow-client leaves regular expressions to the leader
    re2 = None

REGEXES_KEPT = 1_024  #: cached patterns
VERDICTS_KEPT = 200_000  #: cached matches of all patterns together
LABELS_KEPT = 20_000  #: cached matches per pattern: twice the maximum number of executors
REGEX_SIZE_MAX = 300  #: instructions of a compiled pattern; a match takes at most this many steps per character
UNICODE_CLASSES_MAX = 4  #: per pattern; each takes up to 0.3 ms to parse
REPETITIONS_MAX = 2_000  #: sum of the counts in a pattern, which RE2 expands before it checks the size
#: memory for checking a pattern, enough for 1,300 instructions. Compile time can be quadratic in the instruction
#: count
_CHECK_BYTES = 16 << 10


def matches(selectors: tuple[Selector, ...], labels: Mapping[str, str]) -> bool:
    """Whether an executor with these labels may run tasks with these selectors."""
    return all(selects(selector, labels.get(selector.key)) for selector in selectors)


def can_match(selector: Selector) -> bool:
    """Whether this installation can evaluate a selector."""
    return selector.op != "regex" or re2 is not None


def selects(selector: Selector, label: str | None) -> bool:
    """Whether a selector matches the value of its label; `label` is None if the executor does not have it."""
    values = selector.values
    match selector.op:
        case "eq":
            return label == values[0]
        case "neq":
            return label != values[0]
        case "in":
            return label in values
        case "exists":
            return label is not None
        case "regex":
            return label is not None and _regex(values[0]).fits(label)
        case "allows":
            return label is not None and allows_image(label.split(), values[0])
    raise AssertionError(f"unknown operator of a selector: {selector.op}")


def allows_image(patterns: Iterable[str], name: str) -> bool:
    """Whether one of the glob patterns of `images.allowed` matches the full name of an image."""
    # The parts are matched separately, because "*.example.com/*" must not match "other.org/a.example.com/b".
    registry, _, path = name.partition("/")
    for pattern in patterns:
        registries, _, paths = pattern.partition("/")
        if fnmatchcase(registry, registries) and fnmatchcase(path, paths or "*"):
            return True
    return False


def show(selector: Selector) -> str:
    """Format a selector as in a job file."""
    signs = {"eq": "=", "neq": "!=", "in": " in ", "exists": "", "regex": "~", "allows": " to match "}
    return f"{selector.key}{signs[selector.op]}{'|'.join(selector.values)}"


def check_regex(field: str, pattern: str) -> None:
    """Raise InvalidField unless a pattern compiles and is small enough.

    Use this for submissions but not in `apply`, because the answer may depend on the RE2 release. A pattern that does
    not compile on a later leader matches nothing.
    """
    if not 1 <= len(pattern) <= REGEX_CHARS_MAX:
        raise InvalidField(field, f"the regex must have 1 to {REGEX_CHARS_MAX} characters, got {len(pattern)}")
    classes = pattern.lower().count(r"\p")
    if classes > UNICODE_CLASSES_MAX:
        reason = f"must have at most {UNICODE_CLASSES_MAX} Unicode classes, got {classes}; use ranges of characters"
        raise InvalidField(field, f"the regex {pattern[:80]!r} {reason}")
    if sum(map(int, re.findall(r"[{,]([0-9]+),?}", pattern.replace(r"\x{", "")))) > REPETITIONS_MAX:
        raise _too_large(field, pattern, "more")
    if re2 is None:
        return
    try:
        size = _compile(pattern, _CHECK_BYTES).programsize
    except (re2.error, UnicodeError) as error:
        if "too large" in _text(error):
            raise _too_large(field, pattern, "more") from None
        raise InvalidField(field, f"the regex {pattern[:80]!r} does not compile (RE2): {_text(error)}") from None
    if size > REGEX_SIZE_MAX:
        raise _too_large(field, pattern, str(size))


def _too_large(field: str, pattern: str, size: str) -> InvalidField:
    return InvalidField(
        field,
        f"the regex {pattern[:80]!r} must compile to at most {REGEX_SIZE_MAX} instructions, got {size}; use "
        "fewer or smaller repetitions",
    )


def _compile(pattern: str, memory_bytes: int = 1 << 20) -> Any:
    return re2.compile(pattern, _options(memory_bytes))


@lru_cache(2)
def _options(memory_bytes: int) -> Any:
    options = re2.Options()
    options.log_errors = False
    options.never_capture = True
    options.max_mem = memory_bytes
    return options


class _Regex:
    """A compiled pattern with a cache of its matches. A pattern that does not compile matches nothing."""

    def __init__(self, pattern: str) -> None:
        self._regex: Any = None
        with suppress(InvalidArgument):
            check_regex("", pattern)
            self._regex = _compile(pattern)
        self.known: dict[str, bool] = {}  #: label → whether it matches

    def fits(self, label: str) -> bool:
        found = self.known.get(label)
        if found is None:
            if len(self.known) >= LABELS_KEPT:  # most belong to executors that are gone
                self.known.clear()
            found = self.known[label] = self._regex is not None and self._regex.fullmatch(label) is not None
        return found


_regexes: OrderedDict[str, _Regex] = OrderedDict()  #: pattern → cache entry, the least recently used first


def _regex(pattern: str) -> _Regex:
    found = _regexes.get(pattern)
    if found is None:
        while len(_regexes) >= REGEXES_KEPT or sum(len(regex.known) for regex in _regexes.values()) > VERDICTS_KEPT:
            _regexes.popitem(last=False)
        found = _regexes[pattern] = _Regex(pattern)
    _regexes.move_to_end(pattern)
    return found


def _text(error: Exception) -> str:
    text = error.args[0] if error.args else error
    if isinstance(text, bytes):
        return text.decode(errors="replace")
    return str(text)
