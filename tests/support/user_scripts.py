"""Runs a user's script in a new Python process."""

import os
import subprocess
import sys
from pathlib import Path


def python(directory: Path, script: str, **variables: str) -> subprocess.Popen[str]:
    own = {name: value for name, value in os.environ.items() if not name.startswith("TIFLOW_")}
    return subprocess.Popen(
        [sys.executable, "-c", script],
        cwd=directory,
        env=own | {"TMPDIR": str(directory), "XDG_CONFIG_HOME": str(directory / "config"), **variables},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
