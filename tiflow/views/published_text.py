"""Joins the strings that a job has published under one name into running text, for people to read."""

from collections.abc import Iterable

from msgspec import Struct

from tiflow.spec.published import StoredValue


class Passage(Struct):
    """The text that one attempt of a call has published."""

    task: int  #: see `PublishedValue.task`
    attempt: int
    text: str = ""
    is_interrupted: bool = False  #: whether a later attempt of the same call has published text too


def passages_of(pieces: Iterable[tuple[StoredValue, str]]) -> list[Passage]:
    """Return the passages in the order of their beginnings. The values must have their `call`.

    Calls that run at the same time have separate passages. The function of a workflow is no call, and its text stays
    in its place between the steps.
    """
    found: list[tuple[Passage, list[str]]] = []
    newest: dict[int, tuple[Passage, list[str]]] = {}  #: by call
    for value, text in pieces:
        if value.call:
            newest.pop(0, None)
        if value.restarts and value.call in newest:
            interrupted, _ = newest.pop(value.call)
            interrupted.is_interrupted = True
        if value.call not in newest:
            newest[value.call] = Passage(value.task, value.attempt), []
            found.append(newest[value.call])
        _, texts = newest[value.call]
        texts.append(text)
    for passage, texts in found:
        passage.text = "".join(texts)
    return [passage for passage, _ in found]
