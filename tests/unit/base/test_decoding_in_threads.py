"""Masters and clients decode records in several threads, so msgspec must support that."""

import subprocess
import sys

PROGRAM = """
import sys, threading, msgspec

def decode(record, barrier):
    barrier.wait()
    msgspec.convert({f"field{number}": {"value": 1} for number in range(6)}, record)

sys.setswitchinterval(1e-6)
for _ in range(400):
    parts = [msgspec.defstruct("Part", [("value", "int"), ("names", "list[str]", [])]) for _ in range(6)]
    record = msgspec.defstruct("Record", [(f"field{number}", part) for number, part in enumerate(parts)])
    barrier = threading.Barrier(3)
    threads = [threading.Thread(target=decode, args=(record, barrier)) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
"""


def test_threads_can_use_a_type_for_the_first_time_together():
    """Before msgspec 0.23, this ended the process with a segmentation fault."""
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)

    assert (done.returncode, done.stderr) == (0, "")


FORK_PROGRAM = """
import os, signal, threading
from tiflow.base import decoders

holder = threading.Thread(target=decoders._lock.acquire)
holder.start()
holder.join()
if os.fork() == 0:
    signal.alarm(60)
    decoders.decoder(int)
    os._exit(0)
assert os.wait()[1] == 0
"""


def test_a_fork_can_create_a_decoder_although_another_thread_held_the_lock():
    subprocess.run([sys.executable, "-c", FORK_PROGRAM], check=True)
