"""The demo of the README, as `make demo` runs it."""

import subprocess
import sys

from tests.support.cluster import REPOSITORY, SLOWDOWN


def test_the_demo_succeeds():
    done = subprocess.run(
        [sys.executable, "examples/demo.py"],
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
        check=False,
        timeout=120 * SLOWDOWN,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert "killed the leader" in done.stdout
    assert "killed executor" in done.stdout
    assert "WRONG" not in done.stdout
    assert "The job survived both kills, and its result is correct." in done.stdout.splitlines()[-1]
    assert "lost" not in done.stdout + done.stderr, "the masters store these results, so none can be lost"
    assert "count_primes[" not in done.stdout + done.stderr, "single calls bury the timeline"
