"""The ids and uids that tiflow generates."""

from random import Random

from tiflow.base import ids
from tiflow.spec.rules import is_generated_id


def test_ids_sort_by_time_and_differ():
    rng = Random(1)
    drawn = [ids.new_id("gzip", rng, 1_795_000_000_000 + second * 1_000) for second in range(100)]

    assert drawn == sorted(drawn)
    assert len({ids.new_id("gzip", rng, 0) for _ in range(1_000)}) == 1_000
    assert ids.new_id("gzip", Random(1), 0) == ids.new_id("gzip", Random(1), 0)
    assert all(map(is_generated_id, drawn))
    assert ids.is_new_id(drawn[0], 1_795_000_000_000)
    assert not any(map(is_generated_id, ("order-1234567890123", "order-1a2b3c4d5e6f", drawn[0][:-1] + "0")))


def test_uids_are_uuids():
    assert len(ids.new_uid(Random(1))) == 36
