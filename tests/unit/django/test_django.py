"""`tiflow.django` without a cluster."""

import subprocess
import sys

from tests.support.cluster import REPOSITORY


def test_transactions_and_signals():
    code = "from tests.unit.django import django_checks; django_checks.main()"
    done = subprocess.run([sys.executable, "-c", code], cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
