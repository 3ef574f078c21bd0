"""A forked process behaves like a new interpreter; otherwise the tests that use it would miss bugs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import forked

SHOW = """
import atexit, gc, os, signal, sys
print(__name__, sys.argv, sys.orig_argv, os.getcwd(), os.environ["OWN"], gc.isenabled(), os.listdir("/proc/self/fd"))
print([*map(signal.getsignal, signal.valid_signals())], signal.set_wakeup_fd(-1), flush=True)
os.system("echo child >&2")
atexit.register(print, "at exit")
"""


@pytest.mark.parametrize("end", ["", "sys.exit(5)", "sys.exit('text')", "os.kill(os.getpid(), 15)"])
def test_a_forked_process_is_like_a_new_one(end: str, tmp_path: Path):
    args, env = ["-c", SHOW + end, "word"], os.environ | {"OWN": end}

    fork = forked.run("", args, cwd=tmp_path, env=env, timeout=60)

    new = subprocess.run([sys.executable, *args], cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert (fork.returncode, fork.stdout, fork.stderr) == (new.returncode, new.stdout, new.stderr)
