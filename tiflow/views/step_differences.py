"""Finds the arguments in which the steps of one function differ, because a list has room for only a few words.

Only the previews of the arguments are known, so this module compares texts. A text that it misreads is still shown in
full on the page of its step.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence

from tiflow.views.steps import StepInfo

SHARED_CHARS_MAX = 12  #: a longer beginning that all values of an argument share is left out

_NAME = r"\w+=|'\w+': "  #: of an argument, a field or a key
_split_fields = re.compile(rf", (?={_NAME})").split
_leading_names = re.compile(rf"(?:.*?[({{])??({_NAME})(?![\w.]*[({{](?:{_NAME}))").match
_ORIGIN = re.compile(r"(<step \d+): ")
_LAST_WORD = re.compile(r"[\w.-]{0,12}$")


def differences(steps: Iterable[StepInfo]) -> dict[int, str]:
    """Return a shorter text by the number of a step, such as `page=3`, where steps with one name share arguments."""
    siblings: defaultdict[tuple[str, str], list[StepInfo]] = defaultdict(list)
    for step in steps:
        if step.arguments and step.fold is None:
            siblings[step.kind, step.name].append(step)

    found: dict[int, str] = {}
    for group in siblings.values():
        texts = _without_shared([step.arguments for step in group])
        found |= {step.number: text for step, text in zip(group, texts, strict=True) if text}
    return found


def _without_shared(texts: Sequence[str]) -> list[str]:
    """Return "" for a text from which nothing, or everything, would be left out."""
    calls = [_split_fields(_ORIGIN.sub(r"\1>, ", text)) for text in texts]
    shared = set(calls[0]).intersection(*calls)
    differing = [[_name_and_value(field) for field in fields if field not in shared] for fields in calls]

    values: defaultdict[str, list[str]] = defaultdict(list)
    for fields in differing:
        for name, value in fields:
            values[name].append(value)
    starts = {name: _start_of_difference(alike) for name, alike in values.items()}
    if not shared and not any(starts.values()):
        return [""] * len(texts)
    return [", ".join(name + _from(value, starts[name]) for name, value in fields) for fields in differing]


def _name_and_value(field: str) -> tuple[str, str]:
    """Split `job=Page(number=3)` into `number=` and `3`."""
    match = _leading_names(field)
    name, value = (match[1], field[match.end() :]) if match else ("", field)
    while value.endswith((")", "}", ">")) and sum(map(value.count, ")}>")) > sum(map(value.count, "({<")):
        value = value[:-1]  # it closes the record that the field is a part of
    return name, value


def _start_of_difference(values: Sequence[str]) -> int:
    """Return the position of the word in which values begin to differ; 0 if they should be shown whole."""
    shared = _common_prefix(values)
    if len(set(values)) < 2 or len(shared) <= SHARED_CHARS_MAX:
        return 0
    word = _LAST_WORD.search(shared)
    assert word is not None
    return word.start()


def _common_prefix(values: Sequence[str]) -> str:
    """Python 3.15 deprecates `os.path.commonprefix`, and has no replacement for texts."""
    prefix = values[0]
    for value in values:
        while not value.startswith(prefix):
            prefix = prefix[:-1]
    return prefix


def _from(value: str, start: int) -> str:
    if not start:
        return value
    quote = value[0] if value[0] in "'\"" else ""
    return f"{quote}…{value[start:]}"
