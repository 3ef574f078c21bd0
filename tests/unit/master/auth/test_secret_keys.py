"""The keys of secrets on the disk of a master."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from tiflow.errors import Unavailable
from tiflow.master.auth.secret_keys import SecretKeys, ids_in


def test_a_key_that_cannot_be_written_is_used_but_does_not_count_as_stored(tmp_path: Path):
    (tmp_path / "keys").touch()
    keys = SecretKeys(tmp_path / "keys", ["peer"], SimpleNamespace(ask=AsyncMock(return_value=b"key")))

    asyncio.run(keys.fetch(["id"]))

    assert list(keys.known.values()) == [b"key"]
    with pytest.raises(Unavailable, match="cannot be written"):
        asyncio.run(keys.store(b"key"))


def test_a_new_master_gets_the_retired_keys_but_encrypts_nothing_with_them(tmp_path: Path):
    first = SecretKeys(tmp_path / "first", [], SimpleNamespace())

    async def ask(peer, request, timeout_s):
        return first.read(request.id)

    async def rotate_and_join() -> None:
        await first.ensure_one(may_generate=True)
        (old,) = first.known
        new, retired = await first.store_everywhere(b"new")
        await first.retire(retired)
        second = SecretKeys(tmp_path / "second", ["first"], SimpleNamespace(ask=ask))
        await second.retire([*retired, "lost"])
        await second.ensure_one(may_generate=True)

        assert (list(second.known), list(second.retired)) == ([new], [old])
        assert ids_in(tmp_path / "second") == {old, new}

    asyncio.run(rotate_and_join())
