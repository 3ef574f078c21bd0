"""Generated ids."""

import os
from functools import lru_cache
from random import Random
from uuid import UUID

from tiflow.base.text import check_character

_ALPHABET = "0123456789abcdefghjkmnpqrstvwxyz"  # Crockford's base32: sorted, without i, l, o, u
_TO_DIGITS = str.maketrans(_ALPHABET, "0123456789abcdefghijklmnopqrstuv")  # the digits that `int` reads
_TIME_CHARS = 7  # 35 bits of seconds: until the year 3058
_RANDOM_CHARS = 10
_SHIFTS = range(5 * (_TIME_CHARS + _RANDOM_CHARS - 1), -1, -5)
NEW_MS = 10_000

_idle_clients: list[tuple[int, str, int]] = []  # pid, name, number of the last submission


def new_id(prefix: str, rng: Random, now_ms: int) -> str:
    """Return a job id: the prefix, a dash, 17 characters and their `check_character`.

    Ids with the same prefix sort by time, in seconds, and have 50 random bits. At 2,000 ids per second, two of them
    are equal about once in 18 years.
    """
    number = (now_ms // 1_000) << (5 * _RANDOM_CHARS) | rng.getrandbits(5 * _RANDOM_CHARS)
    digits = "".join([_ALPHABET[number >> shift & 31] for shift in _SHIFTS])
    return f"{prefix}-{digits}{check_character(digits)}"


def is_new_id(job_id: str, now_ms: int) -> bool:
    """Whether an id from `new_id` was generated within NEW_MS of this time."""
    time_chars = job_id.rpartition("-")[2][:_TIME_CHARS]
    return abs(now_ms - _time_ms(time_chars)) < NEW_MS


@lru_cache(16)  # all ids of one second share these characters
def _time_ms(time_chars: str) -> int:
    return int(time_chars.translate(_TO_DIGITS), 32) * 1_000


class SubmissionTokens:
    """Its `with` block receives the tokens of submissions, which may be repeated until the block ends. Thread-safe.

    Masters store only the newest submission of each client (`sched.actions.duplicates.repeated_starts.Token`).
    Concurrent submissions therefore use different client names, and later submissions reuse those names.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self._clients: list[tuple[int, str, int]] = []

    def __enter__(self) -> list[str]:
        own_pid, tokens = os.getpid(), []
        for _ in range(self._count):
            try:
                pid, client, number = _idle_clients.pop()
            except IndexError:
                pid = 0
            if pid != own_pid:  # a forked process must not use the names of its parent
                client, number = os.urandom(16).hex(), 0
            self._clients.append((own_pid, client, number + 1))
            tokens.append(f"{client}#{number + 1}")
        return tokens

    def __exit__(self, *error: object) -> None:
        _idle_clients.extend(self._clients)


def new_uid(rng: Random) -> str:
    """Return a random UUID (version 4) for an executor, a boot, a cluster or a request."""
    return str(UUID(int=rng.getrandbits(128), version=4))
