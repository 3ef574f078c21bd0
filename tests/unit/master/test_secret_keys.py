"""The keys of secrets on the disk of a master."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from tiflow.errors import Unavailable
from tiflow.master.auth.secret_keys import SecretKeys


def test_a_key_that_cannot_be_written_is_used_but_does_not_count_as_stored(tmp_path: Path):
    (tmp_path / "keys").touch()
    keys = SecretKeys(tmp_path / "keys", ["peer"], SimpleNamespace(ask=AsyncMock(return_value=b"key")))

    asyncio.run(keys.fetch(["id"]))

    assert list(keys.known.values()) == [b"key"]
    with pytest.raises(Unavailable, match="cannot be written"):
        asyncio.run(keys.store(b"key"))
