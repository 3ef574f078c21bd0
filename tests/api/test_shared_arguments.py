"""An argument that many calls share is uploaded once, and each call still receives its own copy."""

from dataclasses import dataclass
from itertools import repeat

import pytest

import tiflow
from tiflow.client.shipping import packed_calls
from tiflow.client.shipping.uploads import Upload

CALLS, LARGE = 120, "p" * 100_000


@dataclass
class Prompt:
    text: str


@tiflow.task
def measure(number, prompt):
    return number, len(getattr(prompt, "text", prompt))


@tiflow.task
def measure_row(row):
    return row["number"], len(row["prompt"])


@tiflow.task
def take(number, words):
    return words.pop(), len(words)


def by_value():
    return tiflow.task(lambda number, prompt: (number, len(prompt.text)))


@pytest.fixture
def uploaded(monkeypatch) -> dict[str, int]:
    """The sizes of the uploaded blobs, by their hashes."""
    sizes, add = {}, Upload.add

    def noting(upload, *parts, name=""):
        blob = add(upload, *parts, name=name)
        sizes[blob.sha256] = blob.size_bytes
        return blob

    monkeypatch.setattr(Upload, "add", noting)
    return sizes


WAYS = {
    "keyword": lambda: measure.start_map(range(CALLS), prompt=LARGE).result(),
    "column": lambda: measure.start_map(range(CALLS), [LARGE] * CALLS).result(),
    "iterator": lambda: measure.start_map(range(CALLS), repeat(LARGE, CALLS)).result(),
    "object": lambda: measure.start_map(range(CALLS), prompt=Prompt(LARGE)).result(),
    "closure": lambda: by_value().start_map(range(CALLS), prompt=Prompt(LARGE)).result(),
    "in-dict": lambda: measure_row.start_map([{"number": at, "prompt": LARGE} for at in range(CALLS)]).result(),
    "start_many": lambda: tiflow.gather(measure.start_many(range(CALLS), prompt=LARGE)),
}


@pytest.mark.parametrize("way", WAYS)
def test_a_shared_argument_is_not_uploaded_for_each_call(client, uploaded, way):
    assert WAYS[way]() == [(number, len(LARGE)) for number in range(CALLS)]
    assert sum(uploaded.values()) < 2 << 20


def test_a_call_cannot_change_the_shared_argument_of_another(client, uploaded):
    words = [f"word-{number}" for number in range(3_000)]

    assert take.start_map(range(CALLS), words=words).result() == [("word-2999", 2_999)] * CALLS
    assert sum(uploaded.values()) < 2 << 20


def test_each_call_receives_what_a_generator_has_yielded_for_it(client):
    def changing():
        words = [LARGE, None]
        for number in range(CALLS):
            words[1] = number // 40
            yield words

    assert take.start_map(range(CALLS), changing()).result() == [(number // 40, 1) for number in range(CALLS)]


def test_unique_arguments_do_not_use_up_the_blobs_of_a_job(client, uploaded):
    documents = [f"{number:070000}" for number in range(CALLS)]

    assert measure.start_map(documents, prompt=LARGE).result() == [(one, len(LARGE)) for one in documents]
    assert len(uploaded) < CALLS / 2  # pages hold several items


def test_shared_arguments_that_refer_to_each_other_keep_their_order(client):
    class Node:
        def __init__(self, number):
            self.number, self.padding = number, "p" * 50_000

        def __hash__(self):
            return self.number

    member, group = Node(1), Node(2)
    member.group, group.members = group, {member}
    number_of = tiflow.task(lambda _, group, member: member.number)

    assert number_of.start_map(range(30), group=group, member=member).result() == [1] * 30


def test_sharing_leaves_a_job_enough_blobs(client, monkeypatch):
    monkeypatch.setattr(packed_calls, "BLOBS_MAX", 10)
    documents = [str(number).ljust(60_000) for number in range(12) for _ in range(20)]

    assert measure.start_map(range(240), documents).result() == [(number, 60_000) for number in range(240)]
