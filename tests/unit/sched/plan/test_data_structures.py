"""The data structures of the planner, compared with naive models under random changes."""

from itertools import product
from random import Random

import pytest

from tiflow.sched.plan.fair_queuing import RoundRobinTree
from tiflow.sched.state import sorted_set
from tiflow.sched.state.calls import Call, CallRequest
from tiflow.sched.state.queues import Queue
from tiflow.sched.state.sorted_set import SortedSet

PATHS = list(product("ab", "cd", "efg"))
CHANNELS = [("room", 1), ("room", 2), ("limit", 1)]


@pytest.mark.parametrize("seed", range(2))
def test_a_sorted_set_behaves_like_a_sorted_list(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_set, "CHUNK_VALUES_MAX", 3)
    random, values, model = Random(seed), SortedSet(), set()
    for _ in range(500):
        value = (random.randrange(4), random.randrange(8))
        values.update(value, -1 if value in model else 1)
        model ^= {value}
        expected = sorted(model)
        assert (list(values), values.size) == (expected, len(expected))
        assert not expected or values.first == expected[0]

        bound, most = (random.randrange(5), random.randrange(9)), random.randrange(12)
        later = [value for value in expected if value >= bound]
        assert values.starting_at(bound, most) == later[:most]
        assert values.with_prefix(bound[:1], most, bound[1:]) == [one for one in later if one[0] == bound[0]][:most]


@pytest.mark.parametrize("seed", range(6))
def test_every_queue_that_is_not_blocked_is_visited_and_no_other_queue_is_served(seed: int) -> None:
    """The model knows what blocks each queue or class. The tree learns that only from visits, as in the planner."""
    random, tree = Random(seed), RoundRobinTree(fixed_levels=seed % 2)
    queues, active = set(), set()
    channel_of = {path: random.choice([None, *CHANNELS]) for path in PATHS}
    channel_of |= {path[:2]: random.choice([None, None, *CHANNELS]) for path in PATHS}

    def visit() -> tuple[str, ...] | None:
        for _ in range(2 * len(PATHS)):
            path = tree.first(())
            if path is None:
                return None
            assert path in queues
            if channel_of[path[:2]] in active:
                tree.set_aside(path[:2], channel_of[path[:2]])
            elif channel_of[path] in active:
                tree.set_aside(path, channel_of[path])
            else:
                tree.send_back(path, lambda _: 0, wall_ms=0)
                return path
        raise AssertionError("blocked queues are visited again and again")

    for _ in range(150):
        path, channel = random.choice(PATHS), random.choice(CHANNELS)
        match random.choice(["add", "add", "remove", "block", "wake", "visit", "check"]):
            case "add":
                queues.add(path)
                tree.add(path)
            case "remove":
                queues.discard(path)
                tree.remove(path)
            case "block":
                active.add(channel)
            case "wake":
                active.discard(channel)
                tree.wake(channel)
            case "visit":
                visit()
            case "check":
                expected = {path for path in queues if not {channel_of[path], channel_of[path[:2]]} & active}
                assert {visit() for _ in range(2 * len(PATHS))} == (expected or {None})

    for path in PATHS:
        tree.remove(path)
    assert (tree.first(()), tree.closed, list(tree.siblings(1))) == (None, {}, [])


def test_the_head_of_a_queue_is_always_its_oldest_call() -> None:
    random, queue, uids = Random(1), Queue(), set()
    for _ in range(500):
        call = Call(random.randint(1, 6), CallRequest("f"), 0)
        if call.uid in uids:
            queue.remove(call)
        elif random.random() < 0.8:
            queue.add(call)
        else:
            queue.add_single_calls([call.uid])
        uids ^= {call.uid}

        assert (queue.head, queue.items) == (min(uids, default=0), len(uids))
