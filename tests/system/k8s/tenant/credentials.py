"""Runs in the pod of a bound executor. Prints how the masters answer its key and its token, as JSON.

The arguments are a project, the uid of an executor, and the name of an executor.
"""

import json
import os
import sys
from collections.abc import Callable
from pathlib import Path

from tiflow.errors import TiflowError
from tiflow.rpc.api.access import IssueCertificate
from tiflow.rpc.api.blobs import FindBlobs, ReadBlobs, ReadResult
from tiflow.rpc.api.executors import GetTrial
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security.certificates import public_key_of
from tiflow.security.tls import Tls
from tiflow.spec.model import Blob

CA, CERTIFICATE, KEY = "/keys/ca.crt", "/data/tls/executor.pem", "/data/tls/executor-key.pem"


def outcome(call: Callable[..., object], request: object) -> str:
    try:
        call(request)
    except TiflowError as error:
        return type(error).__name__
    return "answered"


def main(project: str, uid: str, name: str) -> None:
    masters, blobs = os.environ["TIFLOW_MASTER_ADDRS"].split(","), (Blob("0" * 64, 1),)
    requests = (
        FindBlobs(project, blobs),
        ReadBlobs(uid, project, blobs),
        ReadResult(f"{project}:task", 0, 0),
        GetTrial(uid, f"{project}:tenant", "", ("tasks:produce",)),
        IssueCertificate(name, "127.0.0.1", public_key_of(Path(KEY))),
    )
    channels = {
        "key": MasterChannel(masters, 60, tls=Tls(CA, CERTIFICATE, KEY)),
        "token": MasterChannel(masters, 60, tls=Tls(CA), token=Path("/keys/token").read_text().strip()),
    }
    answers = {
        f"{proof}: {type(request).__name__}": outcome(channel.call, request)
        for proof, channel in channels.items()
        for request in requests
    }
    print(json.dumps(answers))


if __name__ == "__main__":
    main(*sys.argv[1:])
