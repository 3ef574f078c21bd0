"""The masters and the clients compute the same digest for plain arguments."""

from tiflow.master.admission.plain_digests import plain_digest
from tiflow.python.pickling.exact_digests import exact_digest


def test_the_masters_compute_the_digest_of_a_client():
    numbers = [sign * (1 << bits) + step for bits in range(65) for sign in (1, -1) for step in (-1, 0, 1)]
    sizes = [0, 1, 2, 127, 128, 255, 256, 32_768, *range(65_520, 65_540), 200_000]
    texts = [one * size for size in sizes for one in ("a", "é", b"\xff")]

    for value in (None, True, False, -0.0, 1.5, float("nan"), [[], {}], {"b": 1, 2: [None]}, *numbers, *texts):
        call = (value,), {"named": value}
        assert (plain_digest(call), plain_digest(call, 5)) == (exact_digest(call), exact_digest(call, 14))
