"""The soft time limit in an application that has applied gevent's monkey patches."""

import subprocess
import sys

PROGRAM = """
from gevent import monkey; monkey.patch_all()
import time
from contextlib import suppress
from celery.exceptions import SoftTimeLimitExceeded
from tiflow.celery.pool import _soft_limit

with _soft_limit(3600, lambda: print("early")):
    pass
with suppress(SoftTimeLimitExceeded), _soft_limit(0.05, lambda: print("waiting")):
    time.sleep(3600)
with suppress(SoftTimeLimitExceeded), _soft_limit(0.05, lambda: print("computing")):
    while True:
        pass
"""


def test_the_soft_limit_interrupts_a_task_under_gevent():
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=60)
    assert output.split() == ["waiting", "computing"]
