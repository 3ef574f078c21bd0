import subprocess
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest


@pytest.fixture
def run_script(tmp_path: Path) -> Callable[[str], str]:
    """Run code that changes its whole process as a script in `tmp_path`, and return its output."""

    def run(source: str) -> str:
        (tmp_path / "script.py").write_text(textwrap.dedent(source))
        command = [sys.executable, "script.py"]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    return run
