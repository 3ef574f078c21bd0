"""Paths of the programs for the tests of the deployments. `scripts/deploy-tools.sh` downloads them."""

import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

REPOSITORY = Path(__file__).resolve().parents[3]
ENGINE = REPOSITORY / "deployments" / "engine"
TOOLS = REPOSITORY / ".tools"


def tool(name: str) -> str:
    """Return the path of a program. If it is missing, skip the test, or fail it in CI."""
    path = TOOLS / name
    if not path.exists():
        script = "test-setup.sh 2" if name == "promtool" else "deploy-tools.sh"
        if os.environ.get("CI"):
            pytest.fail(f"{path} is missing: run scripts/{script}")
        pytest.skip(f"{path} is missing: run scripts/{script}")
    return str(path)


def run(*argv: str, **options: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=120, **options)
