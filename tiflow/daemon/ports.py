"""Opens the ports of masters and executors.

A port that is in use may become free, for example when a task ends. That error is therefore Unavailable, after whose
exit code systemd starts the service again.
"""

import errno
import socket

from tiflow.base.addresses import parse_address
from tiflow.errors import FailedPrecondition, TiflowError, Unavailable


def bind_error(setting: str, error: OSError) -> TiflowError:
    if error.errno == errno.EADDRINUSE:
        return Unavailable(f"{setting}: is in use by another process; stop it, or use another port")
    return FailedPrecondition(
        f"{setting}: cannot be bound ({error.strerror}); use an address of this machine, and a permitted port"
    )


def listen(address: str, option: str) -> socket.socket:
    """Return a listening socket. Raises Unavailable or FailedPrecondition, which name the option."""
    host, port = parse_address(address, option)
    listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind((host, port))
        listener.listen(socket.SOMAXCONN)  # fails if another process has bound the port too, and listens first
    except OSError as error:
        listener.close()
        raise bind_error(f"{option} = {address}", error) from None
    listener.setblocking(False)
    return listener


def grpc_error(address: str, option: str) -> TiflowError:
    """Return why gRPC could not listen, because gRPC gives no reason."""
    try:
        listen(address, option).close()
    except TiflowError as error:
        return error
    return bind_error(f"{option} = {address}", OSError(errno.EADDRINUSE, ""))  # it has become free since
