"""The helpers with which job types check their configs."""

import re
from typing import Annotated, Any, Literal

import pytest
from msgspec import Meta, Struct

from tiflow.framework import check_selectors, parse_config


class Server(Struct):
    host: str
    password: str = ""


class Settings(Struct, rename="kebab"):
    mode: Literal["fast", "safe"] | None = None
    main_server: Server | None = None
    others: Annotated[list[Server], Meta(max_length=2)] = []
    by_name: dict[str, Server] = {}
    pair: tuple[int, Server] | None = None


def test_a_config_is_converted():
    config = {"mode": None, "main-server": {"host": "a"}, "pair": [1, {"host": "b"}]}

    assert parse_config(config, Settings) == Settings(main_server=Server("a"), pair=(1, Server("b")))


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"mode": "slow"}, "mode = 'slow': must be one of fast, safe"),
        ({"main-server": {"hots": "a"}}, 'unknown key main-server.hots = "a"; did you mean host?'),
        ({"main-server": "a"}, 'main-server = "a": must be a table with the keys host, password'),
        ({"others": [{"host": "a"}, {}]}, "others[1].host: is missing"),
        ({"others": [{"host": 1}]}, "others[0].host = 1: must be a string in quotes"),
        ({"by-name": {"a": {}}}, "by-name.a.host: is missing"),
    ],
)
def test_an_error_names_the_key_and_the_remedy(config: dict[str, Any], message: str):
    with pytest.raises(ValueError, match=re.escape(message)):
        parse_config(config, Settings)


@pytest.mark.parametrize("server", [{"host": "a", "password": 123456}, {"pasword": "123456"}, "u:123456@host"])
def test_an_error_shows_no_secret(server: Any):
    with pytest.raises(ValueError, match="main-server") as raised:
        parse_config({"main-server": server}, Settings, secret_keys=["password"])

    assert "123456" not in str(raised.value)


def test_selectors_are_checked():
    check_selectors(["zone=eu"], "where")
    with pytest.raises(ValueError, match="where"):
        check_selectors(["=eu"], "where")
