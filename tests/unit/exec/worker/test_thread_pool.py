"""The threads of a shared worker end when they are idle, and lose no work."""

import threading

import pytest

from tests.support.cluster import eventually
from tiflow.exec.worker import thread_pool
from tiflow.exec.worker.thread_pool import ThreadPool


@pytest.mark.parametrize("threads_max", [1, 10])
def test_work_that_races_with_ending_threads_runs_once(threads_max, monkeypatch):
    monkeypatch.setattr(thread_pool, "IDLE_S_MAX", 1e-6)
    pool, done = ThreadPool(threads_max, lambda: None), []

    for start in range(0, 1500, 3):
        list(pool.map(done.append, range(start, start + 3), timeout=60))

    assert sorted(done) == list(range(1500))


def test_a_trickle_does_not_keep_the_threads_of_a_burst(monkeypatch):
    monkeypatch.setattr(thread_pool, "IDLE_S_MAX", 0.3)
    ended = []
    pool = ThreadPool(20, lambda: ended.append(None))
    list(pool.map(threading.Barrier(20).wait, [60] * 20))

    def trickle():
        for _ in range(20):
            pool.submit(int).result(60)
        return len(ended) >= 10

    eventually(trickle, within_s=60)
    pool.close()


def test_closing_ends_idle_threads():
    pool = ThreadPool(1, lambda: None)
    thread = pool.submit(threading.current_thread).result(60)

    pool.close()

    thread.join(thread_pool.IDLE_S_MAX / 2)
    assert not thread.is_alive()
