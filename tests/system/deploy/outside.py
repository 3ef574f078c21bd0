"""A client outside the network of the containers, for live.py. It reaches one published port of a master.

python -m tests.system.deploy.outside ADDRESS HTTP_ADDRESS CA_PATH TOKEN
"""

import json
import socket
import ssl
import sys
import urllib.request

import pytest

import tiflow
from tests.support.calls import start_command
from tiflow.errors import Unauthenticated

LINES = "".join(f"{number}\n" for number in range(1, 20_001))
LARGE_BYTES = 8 << 20  #: more than fits into a message of gRPC by default


def main(address: str, http_address: str, ca_path: str, token: str) -> None:
    with tiflow.connect(address, ca_path=ca_path, token=token) as client:
        for executor in client.admin.executors():
            with pytest.raises(socket.gaierror):  # otherwise this client would not be outside
                socket.getaddrinfo(executor.address.partition(":")[0], None)

        script = f"seq 20000; head -c {LARGE_BYTES} /dev/zero >out"
        job = start_command(client, ["sh", "-c", script], result="stdout", outputs=["out"])
        assert [result.strip() for result in job.results()] == [LINES.strip()]
        assert b"".join(chunk.data for chunk in client.job(job.id).logs(0)).decode() == LINES
        assert [b"".join(file.read()) for file in client.job(job.id).files()] == [bytes(LARGE_BYTES)]
        with client.executor() as pool:
            assert pool.submit(bytes, LARGE_BYTES).result(timeout=120) == bytes(LARGE_BYTES)

    https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=ca_path))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)
    opener.addheaders = [("Authorization", f"Bearer {token}")]
    with opener.open(f"https://{http_address}/api/v1/jobs/{job.id}/logs?task=0") as logs:
        assert LINES[-100:] in logs.read().decode()
    with opener.open(f"https://{http_address}/api/v1/jobs/{job.id}/results") as results:
        assert json.dumps(LINES.strip())[1:-1] in results.read().decode()

    with tiflow.connect(address, ca_path=ca_path) as stranger, pytest.raises(Unauthenticated):
        stranger.job(job.id).info()


if __name__ == "__main__":
    main(*sys.argv[1:])
