"""Finds whole arguments, given as NAME=VALUE, in the preview of a call. `python.previews` writes that preview."""

import re
from functools import lru_cache

from tiflow.errors import MASK, InvalidArgument
from tiflow.spec.model import TEXT_CHARS_MAX

SKIPPED = "was skipped, because its preview is too short or masked; check its arguments, and select it by its id"

#: A shorter preview has kept the middles of its arguments. Shortening leaves at most one character unused for each.
_FULL_CHARS = TEXT_CHARS_MAX - 13
_TOKEN = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"| days?, (?=\d+:)|, |[\w=]+|.""", re.S)
_PAIR = re.compile(r"([\w.*-]+)=(.+)", re.S)
_UNKNOWN = re.compile(rf"…|{re.escape(MASK)}|(?<![^=])<|(?<=\d)\.\.\.")  #: Celery cuts numbers with three dots


@lru_cache(16)
def wanted_forms(text: str) -> dict[str, tuple[str, ...]]:
    """Return how a preview may show each NAME=VALUE of a filter, by name; {} if the filter is some other text."""
    pairs = [_PAIR.fullmatch(part) for part in _split(text)]
    if ", ".join(pair[0] for pair in pairs if pair) != text or len({pair[1] for pair in pairs if pair}) < len(pairs):
        pairs = [_PAIR.fullmatch(text)]  # a single string without quotes
    forms: dict[str, tuple[str, ...]] = {}
    for name, value in (pair.groups() for pair in pairs if pair):
        is_quoted = len(value) > 1 and value[0] == value[-1] and value[0] in "'\""
        if is_quoted:
            shown = [f"'{value[1:-1]}'", f'"{value[1:-1]}"']
        else:  # Celery's previews name these two classes
            shown = [value, repr(value), f"UUID({value!r})", f"Decimal({value!r})"]
        if re.match(r"[^'\"]*,\w+=", value):
            raise InvalidArgument(
                f"arguments = {text[:80]!r}: put a space after the comma between two arguments, or quote the value"
            )
        forms[name] = tuple(f"{name}={one}" for one in shown)
    return forms


def check_is_whole(text: str) -> None:
    """Raise InvalidArgument for a filter that searches for a part. An action must not rely on such a match."""
    if text and not wanted_forms(text):
        raise InvalidArgument(
            f"arguments = {text[:80]!r}: an action needs a whole name and value; write NAME=VALUE, such as customer=7"
        )


def has_arguments(preview: str, text: str, *, is_expected: bool = False) -> bool | None:
    """Whether a preview matches a filter; None if it is too short to decide. An empty preview usually belongs to a
    call without arguments, so it is too short only if the caller expects some."""
    wanted = wanted_forms(text)
    if not wanted:
        return text in preview
    if not preview:
        return None if is_expected else False
    certain, unclear = _arguments_in(preview)
    verdict: bool | None = True
    for name, forms in wanted.items():
        named = [part for part in certain if part.startswith(f"{name}=")]
        if len(named) == 1 and named[0] in forms and _is_exact(named[0]):
            continue
        if not any(_may_be(part, name, form) for part in named or certain + unclear for form in forms):
            return False
        verdict = None
    return verdict


def _is_exact(part: str) -> bool:
    """Whether only one value has this text. Different objects share a text such as <Customer>."""
    return "…" not in part and MASK not in part and "<" not in _TOKEN.findall(part.replace("=<job ", "="))


def _may_be(part: str, name: str, form: str) -> bool:
    """Whether a text may begin with the wanted argument, which may be cut, masked or without its name."""
    head, *rest = _UNKNOWN.split(part.replace('"', "'"))
    form = form.replace('"', "'") + ", "
    starts = (head, f"{name}={head}")
    return any(f"{start}, ".startswith(form) or (rest and form.startswith(start)) for start in starts)


def _arguments_in(preview: str) -> tuple[list[str], list[str]]:
    """Return the arguments whose bounds are certain, and the texts from each place where another one may begin.

    A cut can remove quotes and brackets, so that a field or a piece of a string looks like an argument. The bounds
    are certain only before the first such cut, and after the last one, where they follow from the end of the text.
    """
    is_full = len(preview) >= _FULL_CHARS
    cuts = [cut.end() for cut in re.finditer("…" if is_full else "…(?=, |$)", preview)]
    first = _split(preview[: cuts[0]] if cuts else preview)
    if not cuts and ", ".join(first) == preview:
        return first, []
    first = [part for part in first if cuts and not part.endswith("…")]
    starts = [0, *(comma.end() for comma in re.finditer(", ", preview))]
    ends = (at for at in starts if cuts and at > cuts[-1] and ", ".join(_split(preview[at:])) == preview[at:])
    end = next(ends, len(preview))
    unclear = [preview[at:] for at in starts if len(", ".join(first)) <= at < end]
    unclear = [text for text in unclear if not re.match(r"…[])}:]", text)]  # the end of a container
    # Celery may hide the names of arguments, or not know them.
    if (is_full and preview.endswith("…")) or re.search(r"\b(kw)?args=…|\*args=", preview):
        unclear.append("…")
    return first + _split(preview[end:]), unclear


def _split(text: str) -> list[str]:
    """Split a text at the commas between arguments. Stop before an argument with an unpaired quote or bracket."""
    parts, depth = [""], 0
    for token in _TOKEN.findall(text):
        depth += (token in "([{<") - (token in ")]}>")
        if depth < 0 or token in ("'", '"', "\\"):
            return parts[:-1]
        if token == ", " and not depth:
            parts.append("")
        else:
            parts[-1] += token
    return parts if text and not depth else parts[:-1]
