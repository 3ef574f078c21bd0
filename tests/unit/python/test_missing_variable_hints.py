"""The environment variables that the errors of Python and of libraries for settings complain about."""

import os
import sys
from types import SimpleNamespace

import pydantic
import pytest

from tiflow.python.error_hints import missing_variables


@pytest.mark.parametrize(
    ("message", "names"),
    [
        ("Set the SHOP_URL environment variable", ["SHOP_URL"]),
        ('Environment variable "SHOP_URL" not set', ["SHOP_URL"]),
        ("SHOP_URL not found. Declare it as envvar or define a default value.", ["SHOP_URL"]),
        ("Config 'SHOP_URL' is missing, and has no default.", ["SHOP_URL"]),
        ("SHOP_URL environment variable is required", ["SHOP_URL"]),
        ("Missing required env var: SHOP_URL", ["SHOP_URL"]),
        ("SHOP_URL is not set", ["SHOP_URL"]),
        ("SHOP_URL must be set in production", ["SHOP_URL"]),
        ("Set the PATH environment variable", []),
        ("You must either define the environment variable DJANGO_SETTINGS_MODULE or call", []),
    ],
)
def test_messages(message, names):
    assert missing_variables(RuntimeError(message)) == names


@pytest.mark.parametrize(("mapping", "names"), [(os.environ, ["SHOP_URL"]), ({}, [])])
def test_only_a_key_error_of_the_environment_counts(mapping, names):
    with pytest.raises(KeyError) as caught:
        mapping["SHOP_URL"]
    wrapper = RuntimeError("cannot start")
    wrapper.__cause__ = caught.value

    assert missing_variables(wrapper) == names


def test_the_fields_of_settings_have_their_prefix(monkeypatch):
    class BaseSettings(pydantic.BaseModel): ...

    class Settings(BaseSettings):
        model_config = {"env_prefix": "shop_"}
        url: str
        key: str = pydantic.Field(alias="stripe_key")

    with pytest.raises(pydantic.ValidationError) as caught:
        Settings()
    assert missing_variables(caught.value) == []
    monkeypatch.setitem(sys.modules, "pydantic_settings", SimpleNamespace(BaseSettings=BaseSettings))
    assert missing_variables(caught.value) == ["SHOP_URL", "STRIPE_KEY"]
