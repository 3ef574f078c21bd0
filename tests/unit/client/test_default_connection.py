"""Which connection a thread uses if it has none of its own. No call is sent."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import tiflow
from tiflow.client.connect import current_client
from tiflow.errors import FailedPrecondition


def tenant(name: str) -> tiflow.Client:
    return tiflow.connect("127.0.0.1:1", token=f"tf_{name}")


def in_new_thread(function=current_client):
    with ThreadPoolExecutor(1) as threads:
        return threads.submit(function).result()


def refused():
    return pytest.raises(FailedPrecondition, match="may belong to another user")


def test_threads_use_the_block_of_a_script_until_the_process_has_had_another_token():
    for _ in range(2):
        with tenant("a") as client:
            assert in_new_thread() is client
    for name in "ba":
        with tenant(name), refused():
            in_new_thread()


def test_a_thread_that_is_older_than_a_block_must_enter_its_client():
    def entered():
        with client:
            return current_client()

    with ThreadPoolExecutor(1) as threads:
        threads.submit(int).result()
        with tenant("a") as client:
            with refused():
                threads.submit(current_client).result()
            assert threads.submit(entered).result() is client


def test_a_thread_gets_neither_the_connection_nor_the_token_of_a_coroutine():
    def inherited():
        with tiflow.connect(local=False) as client:
            return client._sharing.arguments

    async def request():
        with tenant("a") as client:
            with refused():
                in_new_thread()
            assert in_new_thread(inherited) == {}
            assert await asyncio.to_thread(current_client) is client

    asyncio.run(request())


def test_a_thread_does_not_use_the_block_of_another_thread(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tiflow.client.connecting.cluster_choice.is_configured", lambda: False)

    def request():
        with tenant("a"):
            return in_new_thread()

    with refused():
        in_new_thread(request)
    service = tiflow.connect("127.0.0.1:1")
    assert in_new_thread(request) is service
    service.close()
