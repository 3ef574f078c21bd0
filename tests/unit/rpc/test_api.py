import subprocess
import sys

FIRST_USE = """
import sys, threading
from tiflow.rpc import api
from tiflow.views.records import JobInfo

def decode():
    barrier.wait()
    for kind in api.METHODS.values():
        try:
            api.decode_reply(kind, data)
        except api.Internal:
            pass

sys.setswitchinterval(1e-6)
data, barrier = api.encode(JobInfo()), threading.Barrier(16)
for _ in range(barrier.parties):
    threading.Thread(target=decode).start()
"""


def test_many_threads_can_decode_their_first_replies_at_once():
    done = subprocess.run([sys.executable, "-c", FIRST_USE], capture_output=True, text=True, timeout=120)

    assert (done.returncode, done.stderr) == (0, "")
