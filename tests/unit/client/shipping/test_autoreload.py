"""IPython's autoreload patches modules in place, and the cluster must run what the notebook runs."""

import importlib
import os
import sys
import zlib
from types import ModuleType

import pytest

from tiflow.client.shipping import program

SOURCE = """
import tiflow
RATE = {0}
def helper(): return {0}
class Shop:
    @staticmethod
    def method(): return {0}
@tiflow.task
def price(): return {0}
"""


@pytest.fixture
def lib(tmp_path, monkeypatch):
    for name in ("IPython", "IPython.extensions.autoreload"):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "autoreloaded.py").write_text(SOURCE.format(1111))
    yield importlib.import_module("autoreloaded")
    del sys.modules["autoreloaded"]


def patch(lib, edited, name):
    """Make the assignments that IPython makes."""
    if name == "RATE":
        lib.RATE = edited.RATE
        return
    old, new = (getattr(one.Shop if name == "method" else one, name) for one in (lib, edited))
    old.__code__ = new.__code__
    old.__dict__ = new.__dict__
    assert old() == 2222


@pytest.mark.parametrize("name", ["RATE", "helper", "method", "price"])
def test_an_edit_is_sent_once_the_module_is_patched(lib, tmp_path, name):
    path = (str(tmp_path),)

    def sent():
        return program.current(path).id, b"2222" in zlib.decompress(program.packed_modules(path))

    first, _ = sent()
    (tmp_path / "autoreloaded.py").write_text(SOURCE.format(2222))
    os.utime(lib.__file__, (1, 1))
    assert sent() == (first, False)

    edited = ModuleType(lib.__name__)
    exec(SOURCE.format(2222), vars(edited))
    patch(lib, edited, name)
    second, is_edited = sent()
    assert is_edited
    assert second != first
    assert sent() == (second, True)
