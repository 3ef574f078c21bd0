"""The folders of the unit tests mirror the package, and no file imports a test file."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
UNIT = ROOT / "tests/unit"
#: the folders that test no single package; docs/contributing/tests.md describes them
OTHER_FOLDERS = {"golden", "harness", "private_names", "repository"}


def imported_names(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = "." * node.level + (node.module or "")
            yield from (f"{module}.{alias.name}" for alias in node.names)


def imports_a_test_file(source: str) -> bool:
    if "test_" not in source.replace("def test_", ""):
        return False  # parsing every file would take seconds
    return any(name.startswith(("tests.", "bench.", ".")) and ".test_" in name for name in imported_names(source))


@pytest.mark.parametrize(
    "source",
    [
        "import tests.api.test_jobs",
        "from tests.api.test_jobs import helper",
        "from tests.api import (\n    test_jobs,\n)",
        "from . import test_jobs",
        "def test_it():\n    from .test_jobs import helper",
    ],
)
def test_each_form_of_import_is_found(source: str):
    assert imports_a_test_file(source)


def test_no_file_imports_a_test_file():
    files = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("bench/**/*.py")]

    importers = [file for file in files if imports_a_test_file(file.read_text())]

    assert not importers, "move the shared code to a module whose name does not begin with test_"


def test_each_folder_of_unit_tests_is_named_after_a_package():
    folders = {str(file.parent.relative_to(UNIT)) for file in UNIT.rglob("test_*.py")}

    without_package = {folder for folder in folders if not (ROOT / "tiflow" / folder / "__init__.py").exists()}

    assert without_package == OTHER_FOLDERS
