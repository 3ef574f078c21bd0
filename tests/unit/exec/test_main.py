"""The start of an executor's process."""

import os

import msgspec
import pytest

from tiflow.config.executor import ExecutorConfig
from tiflow.exec import main


@pytest.mark.parametrize("own", [{}, {"AWS_PROFILE": "own"}])
def test_an_executor_without_credentials_for_its_store_uses_those_in_env(monkeypatch, own: dict[str, str]):
    monkeypatch.setattr(os, "environ", dict(own))
    config = ExecutorConfig(env={"AWS_ACCESS_KEY_ID": "key", "OTHER": "1"})
    msgspec.structs.force_setattr(config, "results", type(config.results)(store="s3://bucket"))  # s3fs is optional

    main._adopt_store_credentials(config)

    assert os.environ == (own or {"AWS_ACCESS_KEY_ID": "key"})
