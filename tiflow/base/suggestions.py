"""Finds the known name that a user probably meant."""

from collections.abc import Collection, Iterable
from itertools import islice

_SIMILAR_CHARS_MAX = 64  #: longer names are not compared
_SEARCHED_MAX, _COMPARED_MAX, _LISTED_MAX = 1_000, 10, 60  #: numbers of known names; see `suggest`


def similar_names(name: str, known: Iterable[str]) -> list[str]:
    """Return up to two known names that resemble `name`, the closest first.

    Callers may control all names, and difflib needs cubic time. So it compares only a few short names, which are
    selected by their characters.
    """
    from difflib import get_close_matches

    if len(name) > _SIMILAR_CHARS_MAX:
        return []
    characters = set(name)
    short = (one for one in islice(known, _SEARCHED_MAX) if len(one) <= _SIMILAR_CHARS_MAX)
    ranked = sorted(short, key=lambda one: len(characters.symmetric_difference(one)))
    plural = name.removesuffix("y") + "ies"
    if plural in ranked:  # difflib finds `retry` closer to `retry_on` than to `retries`
        return [plural]
    return get_close_matches(name, ranked[:_COMPARED_MAX], n=2)


def suggest(name: str, known: Collection[str], intro: str = "valid names are", prefix: str = "") -> str:
    """Return the remedy for an unknown name: the closest name, or else `intro` and the first known names."""
    near = similar_names(name, known)
    if near:
        return f"did you mean {prefix}{near[0]}?"
    listed = [prefix + one[:_SIMILAR_CHARS_MAX] for one in islice(known, _LISTED_MAX)]
    if len(known) > _LISTED_MAX:
        listed.append("…")
    return f"{intro} {', '.join(listed) or 'none'}"
