"""This package uses only the public names of tiflow, and tiflow does not use this package."""

import ast
import re
from importlib import import_module
from pathlib import Path

import tiflow
import tiflow_replicate
from tiflow.errors import CLASSES
from tiflow.web.panels import read_panels

PUBLIC_MODULES = ("tiflow", "tiflow.cli.plugin", "tiflow.framework", "tiflow.types")
SOURCES = Path(tiflow_replicate.__file__).parent


def imports(directory: Path) -> set[tuple[str, str]]:
    """Return the module and the name of each import. The name is "" if a whole module is imported."""
    found = set()
    for file in directory.rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Import):
                found |= {(alias.name, "") for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                found |= {(node.module or "", alias.name) for alias in node.names}
    return found


def test_only_public_names_are_imported():
    public = {(module, name) for module in PUBLIC_MODULES for name in import_module(module).__all__}
    public |= {("tiflow.errors", name) for name in CLASSES}
    used = {(module, name) for module, name in imports(SOURCES) if module.split(".")[0] == "tiflow"}

    assert used
    assert used - public == set()


def test_the_panel_is_accepted_and_imports_only_the_public_module():
    code = read_panels()["replicate"].decode()

    assert re.findall(r'(?:from|import)\W+"(.+?)"', code) == ["../plugin.js"]


def test_tiflow_does_not_need_this_package():
    for file in Path(tiflow.__file__).parent.rglob("*.py"):
        assert "tiflow_replicate" not in file.read_text(), file
