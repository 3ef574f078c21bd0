"""The search for the leader ends, whatever the other masters answer, and it is never a busy loop."""

from random import Random

from hypothesis import given
from hypothesis import strategies as st

from tiflow.rpc.leader_search import REDIRECT_PAUSE_S_MAX, REDIRECTS_MAX, Backoff, LeaderSearch

BACKOFF = Backoff(first_s=0.1, max_s=0.4)
MASTERS = st.lists(st.sampled_from("abcdefg"), min_size=1, unique=True)
#: the leader that each failed attempt names: none, a master, or an address that the caller does not know
ANSWERS = st.lists(st.sampled_from(["", *"abcdefgxyz"]), min_size=1, max_size=60)


@given(MASTERS, ANSWERS)
def test_every_master_is_tried_soon_whatever_the_answers_are(masters: list[str], answers: list[str]):
    search = LeaderSearch(masters, BACKOFF, Random(0))
    window = (REDIRECTS_MAX + 1) * len(masters)
    tried = []
    for number in range(len(answers) + window):
        tried.append(search.address)
        search.failed(search.address, answers[number % len(answers)])

    for start in range(len(answers)):
        assert set(tried[start : start + window]) >= set(masters)


@given(MASTERS, ANSWERS, st.randoms(use_true_random=False))
def test_only_repeated_attempts_follow_a_pause(masters: list[str], answers: list[str], rng: Random):
    search = LeaderSearch(masters, BACKOFF, rng)
    tried = set()
    for leader in answers:
        tried.add(search.address)
        pause_s = search.failed(search.address, leader)

        if search.address in tried:
            assert BACKOFF.first_s / 2 <= pause_s <= BACKOFF.max_s
        else:
            assert pause_s == 0


@given(MASTERS, st.integers(0, 50), st.sampled_from("abx"))
def test_a_redirect_is_followed_almost_at_once_even_after_a_long_election(
    masters: list[str], failures: int, leader: str
):
    search = LeaderSearch(masters, BACKOFF, Random(0))
    for _ in range(failures):
        search.failed(search.address, spread_s=10)

    assert search.failed(search.address, leader, spread_s=10) <= REDIRECT_PAUSE_S_MAX
    assert search.address == leader


def test_pauses_double_with_each_round_and_begin_again_after_a_reset():
    search = LeaderSearch(["a", "b"], BACKOFF, Random(0))

    for longest_s in (0, 0.1, 0.1, 0.2, 0.2, 0.4, 0.4, 0.4, 0.4):
        assert longest_s / 2 <= search.failed(search.address) <= longest_s
    search.reset()

    assert search.failed("a") == 0
    assert search.address == "b"


def test_concurrent_failures_of_one_master_do_not_skip_the_next_master():
    search = LeaderSearch(["a", "b", "c"], BACKOFF)

    search.failed("a")
    search.failed("a")

    assert search.address == "b"
