"""The output of submitted calls that an executor keeps in memory."""

import asyncio

from tiflow.exec.data.recent_output import READERS_MAX, Piece, RecentOutput


async def kept(recent: RecentOutput, reader: str, position: int = 0) -> list[Piece]:
    return [piece async for piece in recent.read(reader, position, follow=False)]


def test_those_who_only_read_take_no_room():
    async def run() -> None:
        recent = RecentOutput()
        recent.add("old", 7, 0, "stdout", b"kept")
        followers = [recent.read(f"new{number}", 0, follow=True) for number in range(2 * READERS_MAX)]
        waits = [asyncio.ensure_future(anext(follower)) for follower in followers]
        await asyncio.sleep(0)

        recent.add("new0", 7, 0, "stdout", b"first")

        assert (await asyncio.wait_for(waits[0], 10)).data == b"first"
        assert [piece.data for piece in await kept(recent, "old")] == [b"kept"]

    asyncio.run(run())


def test_a_client_misses_no_new_output_after_its_old_output_was_dropped():
    async def run() -> None:
        recent = RecentOutput()
        recent.add("idle", 7, 0, "stdout", b"before")
        (seen,) = await kept(recent, "idle")
        for number in range(READERS_MAX):
            recent.add(f"other{number}", 7, 0, "stdout", b"x")

        for executor in (recent, RecentOutput()):  # the second has restarted
            executor.add("idle", 7, 1, "stdout", b"after")
            assert [piece.data for piece in await kept(executor, "idle", seen.end)] == [b"after"]

    asyncio.run(run())
