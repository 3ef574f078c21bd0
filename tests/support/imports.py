"""The code that runs before each kind of process is forked (`forked.py`). A missing module only costs time."""

from collections.abc import Sequence

from tiflow.daemon.eventloop import GRPC_EXPERIMENTS

# in the real processes, too, these variables are set before gRPC is imported
_QUIET = "import os; os.environ.setdefault('GRPC_VERBOSITY', 'NONE')"
_POLLING = f"import os; os.environ.setdefault('GRPC_EXPERIMENTS', {GRPC_EXPERIMENTS!r})"
#: otherwise each process evaluates the annotations of the messages that it receives
_DECODERS = """from tiflow.base.decoders import decoder
from tiflow.rpc.api import codec
from tiflow.rpc.api.methods import METHODS
for kind in METHODS.values():
    decoder(kind), decoder(codec.reply_type(kind))"""

#: for masters with an early patch, which must import tiflow themselves
LIBRARIES = f"""{_QUIET}; {_POLLING}
import alembic.config, alembic.script, click, cloudpickle, cronsim, cryptography.x509
import google.protobuf.internal.builder
import grpc.aio, msgspec, prometheus_client, pysyncobj, re2, sqlalchemy.dialects.mysql, sqlalchemy.dialects.sqlite
import sqlite3, starlette.applications, structlog, tomllib, uvicorn.protocols.http.h11_impl, uvloop
"""
MASTER = f"""{_QUIET}; {_POLLING}
import tiflow.daemon.log, tiflow.cli.main, tiflow.cli.servers.master, tiflow.master.main, cryptography.x509, pymysql
import tiflow.master.mirror.database, uvicorn.lifespan.on
from tiflow.sched.state import state
from tiflow.web import router
state.State(None), router.api_routes(None, None)  # this caches their decoders and regular expressions
{_DECODERS}
QUICK_EXIT = True  # to free all modules takes as long as the start; masters with an early patch still do it
"""
#: an executor without its command line
AGENT = f"""{_POLLING}
import sys, tiflow.daemon.log, tiflow.exec.main
assert "grpc" not in sys.modules
import importlib.metadata, tiflow.exec.executor
"""
EXECUTOR = f"""{_QUIET}; {AGENT}
import ctypes.util, pynvml, tiflow.base.grpc_channel, tiflow.cli.main, tiflow.cli.servers.executor
QUICK_EXIT = True  # the executors in tests/unit/exec still free their modules
"""
CLIENT = f"""{_QUIET}
import grpc._channel, tiflow.client.starting.encoding, tiflow.rpc.tiflow_pb2_grpc
import tiflow.cli.main, tiflow.cli.admin.cluster, tiflow.cli.job, tiflow.client.client, tiflow.spec.job_file
import encodings.idna
{_DECODERS}
"""


def of_command(args: Sequence[str]) -> str:
    """Return the code for `tiflow ARGS`. Commands that read the data of masters need most of their modules."""
    return (
        f"{CLIENT}import tiflow.master.backups.backup_file"
        if {"backup", "restore", "metadata"} & {*args[:2]}
        else CLIENT
    )
