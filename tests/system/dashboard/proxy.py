"""A reverse proxy that serves the first master that answers under /x/y/."""

import select
import socket
import socketserver
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

PATH = "/x/y/"


@contextmanager
def proxy(addresses: Sequence[str]) -> Iterator[str]:
    """Yield the URL. Each connection carries one request."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):
                _forward(self.request, addresses)

    class Server(socketserver.ThreadingTCPServer):
        daemon_threads, request_queue_size = True, 64

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}{PATH}"
        finally:
            server.shutdown()


def _forward(client: socket.socket, addresses: Sequence[str]) -> None:
    head = client.recv(1 << 16)
    is_ours = head.partition(b" ")[2].startswith(PATH.encode())
    for address in addresses if is_ours else ():
        host, _, port = address.partition(":")
        with suppress(ConnectionRefusedError), socket.create_connection((host, int(port))) as master:
            master.sendall(head.replace(PATH.encode(), b"/", 1).replace(b"keep-alive", b"close", 1))
            other = {client: master, master: client}
            while True:
                for ready in select.select(other, [], [])[0]:
                    if not (data := ready.recv(1 << 16)):
                        return
                    other[ready].sendall(data)
    client.sendall(b"HTTP/1.1 502 Bad Gateway\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
