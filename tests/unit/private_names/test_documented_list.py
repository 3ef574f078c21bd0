"""docs/contributing/private-names.md lists exactly the private names of other libraries that tiflow uses."""

import gc
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.unit.private_names.search import Search, is_private

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs/contributing/private-names.md"
PACKAGE = ROOT / "tiflow"


class Row(NamedTuple):
    names: list[str]
    modules: list[str]
    tests: list[str]


def rows() -> list[Row]:
    found = []
    for line in PAGE.read_text().splitlines():
        if line.startswith("|") and "`" in line:
            _library, names, modules, _why, tests = (re.findall("`(.+?)`", cell) for cell in line.split(" | "))
            found.append(Row(names, modules, tests))
    return found


@pytest.fixture
def without_collections() -> Iterator[None]:
    """The garbage collector would scan the syntax trees again and again."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("without_collections")
def test_the_page_lists_each_use_and_no_other():
    files = [file for file in PACKAGE.rglob("*.py") if "_pb2" not in file.name]
    sources = {str(file.relative_to(PACKAGE)): file.read_text() for file in files}
    # The checksum of pysyncobj covers all its mangled names, so the page lists only their prefix.
    used = {(module, re.sub(r"^_SyncObj__\w+", "_SyncObj", name)) for module, name in Search(sources).uses()}
    listed = set()
    for row in rows():
        words = re.findall(r"\w+", " ".join(row.names).replace("__*", ""))
        names = [word for word in words if is_private(word)]
        listed.update((module, name) for module in row.modules for name in names)

    assert not used - listed, f"use public names, or add {sorted(used - listed)} to {PAGE}"
    assert not listed - used, f"remove {sorted(listed - used)} from {PAGE}"


def test_each_row_names_code_and_tests_that_exist():
    tests = set()
    for folder in ("tests/unit", "tests/api"):
        for file in (ROOT / folder).rglob("test_*.py"):
            tests.update(re.findall(r"def (test_\w+)", file.read_text()))

    for row in rows():
        source = "".join((PACKAGE / module).read_text() for module in row.modules)
        assert all(row)
        assert set(row.tests) - tests == set()
        assert [name for name in row.names if re.findall(r"\w+", name)[-1] not in source] == []


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import _thread", {"_thread"}),
        ("from library._module import _state as state", {"_module", "_state"}),
        ("thing._other = 1", {"_other"}),
        ("call(_other=1)", {"_other"}),
        ("vars(thing)['_other']", {"_other"}),
        ("frame.f_locals", {"f_locals"}),
        ("import os.path; os.environ._state", {"_state"}),
        ("thing._state  # type: ignore[attr-defined]", {"_state"}),
        ("getattr(thing, '_state', None)", {"_state"}),
        ("class Child(Own):\n def reset(self): self._state = 1", {"_state"}),
        ("class Child(Own):\n def _invoke_callbacks(self): pass", {"_invoke_callbacks"}),
        ("import os; os._exit(thing._state.__len__())", set()),
    ],
)
def test_the_search_finds_each_kind_of_use(source: str, expected: set[str]):
    own = "from concurrent.futures import Future\nclass Own(Future): pass\n_state = 1"

    assert {name for _, name in Search({"own.py": own, "new.py": source}).uses()} == expected
