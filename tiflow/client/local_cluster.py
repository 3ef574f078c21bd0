"""Starts `tiflow dev` for this process."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

from tiflow.base.systems import require_full_package, require_linux
from tiflow.client.target import CREDENTIAL_VARIABLES
from tiflow.errors import FailedPrecondition

SLOTS_MIN, SLOTS_MAX = 4, 256
_NAME_ONE = "name a cluster with TIFLOW_MASTER_ADDRS or a context"
_NAMES = ("TIFLOW_MASTER_ADDRS", "TIFLOW_CONTEXT")  #: variables that name another cluster


@contextmanager
def local_cluster() -> Iterator[str]:
    """Run one master and one executor with a slot for each core, and yield the master's address.

    They also stop if this process is killed. Raises FailedPrecondition.
    """
    require_linux("a local cluster", f"{_NAME_ONE}: one on other machines, in docker compose or in WSL")
    require_full_package("a local cluster", _NAME_ONE)
    if found := list(filter(os.environ.get, CREDENTIAL_VARIABLES)):
        raise FailedPrecondition(f"{found[0]} belongs to another cluster; unset it to start a local one")
    slots, pid = min(max(SLOTS_MIN, len(os.sched_getaffinity(0))), SLOTS_MAX), os.getpid()
    options = ["--masters=1", "--executors=1", f"--slots={slots}", "--port-base=0", f"--parent={pid}", "-o", "jsonl"]
    with tempfile.TemporaryFile() as errors:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "tiflow", "dev", "--temporary", *options],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
            env={name: value for name, value in os.environ.items() if name not in _NAMES},
            start_new_session=True,  # after Ctrl-C, this process needs the cluster to cancel its calls
        )
        assert process.stdout is not None
        try:
            if not (line := process.stdout.readline()):
                process.wait()
                errors.seek(0)
                reason = errors.read()[-2_000:].decode(errors="replace").strip()
                raise FailedPrecondition(f"the local cluster did not start: {reason}; `tiflow dev` shows more")
            yield json.loads(line)["master_addrs"]
        finally:
            if os.getpid() == pid:  # not in a forked child
                process.terminate()
                process.wait()
            process.stdout.close()
