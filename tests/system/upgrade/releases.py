"""Other releases of tiflow, for tests of clusters whose masters have different releases."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.cluster import REPOSITORY, Cluster, eventually


def lead(cluster: Cluster, name: str) -> None:
    """Transfer the leadership to a master. Retry, because a master that has just started is not connected yet."""

    def leads() -> bool:
        if cluster.wait_leader() == name:
            return True
        cluster.cli("raft", "transfer", cluster.addresses[name])
        return False

    eventually(leads, within_s=30)


def patch(tree: Path) -> str:
    """Return code for `Cluster.patch` that makes a process run the tiflow in a directory, and cache its bytecode."""
    return f"import sys; sys.path.insert(0, {str(tree)!r}); sys.dont_write_bytecode = False"


def cli(tree: Path, *args: str) -> subprocess.CompletedProcess[str]:
    """Run the command line of the tiflow in a directory."""
    argv, env = (
        [sys.executable, "-m", "tiflow", *args],
        os.environ | {"PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": ""},
    )
    return subprocess.run(argv, cwd=tree, env=env, capture_output=True, text=True, check=False)


def changed(directory: Path, *edits: tuple[str, str, str]) -> Path:
    """Copy this tiflow to a directory and edit it. Each edit is (file below tiflow/, pattern, replacement)."""
    shutil.copytree(REPOSITORY / "tiflow", directory / "tiflow", ignore=shutil.ignore_patterns("__pycache__"))
    for name, pattern, replacement in edits:
        file = directory / "tiflow" / name
        text, count = re.subn(pattern, replacement, file.read_text(), count=1, flags=re.MULTILINE)
        assert count, f"{name} does not contain {pattern}"
        file.write_text(text)
    return directory
