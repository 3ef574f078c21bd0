"""The names that users may import. All others are private and may change in any release."""

import re
import subprocess
import sys
from pathlib import Path

import tiflow
import tiflow.framework
from tiflow.client import public

ROOT = Path(__file__).parents[2]
PUBLIC = {"tiflow", "tiflow.cli.plugin", "tiflow.framework", "tiflow.joblib", "tiflow.testing"}


def test_all_contains_exactly_the_names_that_can_be_imported():
    assert {"__version__", *(name for name in vars(public) if not name.startswith("_"))} == set(tiflow.__all__)
    for module in (tiflow, tiflow.framework):
        assert [name for name in module.__all__ if not hasattr(module, name)] == []


def test_a_task_can_use_tiflow_without_loading_the_client():
    code = """
import sys, tiflow
tiflow.RetryPolicy(backoff_s=1.5), tiflow.PlacementPolicy(), tiflow.Limits(), tiflow.TaskStopped
tiflow.task(retries=1, timeout="1s")(abs)(1)
sys.exit("grpc" in sys.modules)
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_documentation_and_examples_import_nothing_private():
    files = [ROOT / "README.md", *(ROOT / "docs").glob("*.md"), *(ROOT / "examples").rglob("*.py")]
    imports = [
        (file.name, module)
        for file in files
        for module in re.findall(r"^\s*(?:from|import) (tiflow[\w.]*)", file.read_text(), re.MULTILINE)
    ]
    assert imports
    assert [(file, module) for file, module in imports if module not in PUBLIC] == []
