import pkgutil
import subprocess
import sys
from importlib import import_module

from tiflow.rpc.api.blobs import HolderRequest
from tiflow.rpc.api.methods import METHODS
from tiflow.rpc.api.request import Request

FIRST_USE = """
import sys, threading
from tiflow.errors import Internal
from tiflow.rpc.api import codec
from tiflow.rpc.api.methods import METHODS
from tiflow.views.records import JobInfo

def decode():
    barrier.wait()
    for kind in METHODS.values():
        try:
            codec.decode_reply(kind, data)
        except Internal:
            pass

sys.setswitchinterval(1e-6)
data, barrier = codec.encode(JobInfo()), threading.Barrier(16)
for _ in range(barrier.parties):
    threading.Thread(target=decode).start()
"""


def test_many_threads_can_decode_their_first_replies_at_once():
    done = subprocess.run([sys.executable, "-c", FIRST_USE], capture_output=True, text=True, timeout=120)

    assert (done.returncode, done.stderr) == (0, "")


def test_the_table_of_methods_lists_the_requests_of_every_subject():
    package = import_module("tiflow.rpc.api")
    for module in pkgutil.iter_modules(package.__path__):
        import_module(f"{package.__name__}.{module.name}")
    kinds = {*Request.__subclasses__(), *HolderRequest.__subclasses__()} - {HolderRequest}

    assert {kind for kind in kinds if kind.__module__.startswith(package.__name__)} == set(METHODS.values())
