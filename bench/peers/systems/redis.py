"""Redis as the broker and result store of Celery and Dramatiq."""

import os
import socket
import subprocess

from bench.peers.system import HOST, SingleServer
from tests.support.ports import free_port

# Both define their tasks on import, with the address of the broker. Workers inherit the variable.
PORT = int(os.environ.get("PEERS_REDIS_PORT") or free_port())
os.environ["PEERS_REDIS_PORT"] = str(PORT)
URL = f"redis://{HOST}:{PORT}"


class OnRedis(SingleServer):
    library_version: str
    appendfsync = "everysec"

    def __init__(self) -> None:
        super().__init__(PORT)
        banner = subprocess.check_output(["redis-server", "--version"], text=True)
        self.version = f"{self.library_version}, Redis {banner.partition('v=')[2].split()[0]}"

    def server_command(self) -> list[str]:
        storage = ["--save", "", "--appendonly", "yes", "--appendfsync", self.appendfsync]
        return ["redis-server", "--bind", HOST, "--port", str(PORT), *storage]

    def server_is_ready(self) -> bool:
        """Redis listens while it loads its data, but refuses commands."""
        if not super().server_is_ready():
            return False
        with socket.create_connection((HOST, PORT)) as probe:
            probe.sendall(b"PING\r\n")
            return probe.recv(100).startswith(b"+PONG")
