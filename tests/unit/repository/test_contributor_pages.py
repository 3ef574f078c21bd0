"""The files, classes and functions that the pages for contributors name exist."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PAGES = (
    "CONTRIBUTING.md",
    "docs/contributing/architecture.md",
    "docs/contributing/glossary.md",
    "docs/contributing/periodic-work.md",
    "docs/contributing/releasing.md",
    "docs/contributing/sched.md",
    "docs/contributing/tests.md",
)
#: a folder such as `master/views/`, a file such as `rpc/wire.py`, or a name such as `sdk/task.py: Task.start`
REFERENCE = re.compile(r"`((?:\w+/)+(?:\w+\.py)?)(?:: ([\w.]+))?`")
#: the first column of a table of modules, such as `leases, slots`, `cache.py` or `decisions/`
MODULE_COLUMN = re.compile(r"(?m)^(?:    )?([a-z][\w./]*(?:, [\w./]+)*)  +\S")


def defines(file: Path, dotted_name: str) -> bool:
    scope = ast.parse(file.read_text())
    for name in dotted_name.split("."):
        definitions = {node.name: node for node in scope.body if hasattr(node, "name")}
        if name not in definitions:
            return False
        scope = definitions[name]
    return True


def exists(path: str, name: str) -> bool:
    for folder in (ROOT / "tiflow", ROOT):
        if (folder / path).exists():
            return not name or defines(folder / path, name)
    return path == "dist/"  # a release creates it


@pytest.mark.parametrize("page", PAGES)
def test_the_page_names_only_code_that_exists(page: str):
    references = REFERENCE.findall((ROOT / page).read_text())

    assert references
    assert [reference for reference in references if not exists(*reference)] == []


def test_the_introductions_of_the_packages_list_only_modules_that_exist():
    listed = []
    for file in (ROOT / "tiflow").rglob("__init__.py"):
        introduction = ast.get_docstring(ast.parse(file.read_text()), clean=False) or ""
        for names in MODULE_COLUMN.findall(introduction):
            listed += [file.parent / name for name in names.split(", ")]

    assert listed
    assert [path for path in listed if not path.exists() and not path.with_suffix(".py").exists()] == []
