"""The worker's end of its socket to the agent. `protocol.messages` describes the data."""

import os

from tiflow.exec.worker.protocol.messages import ASK, LENGTH, NOTIFY, START_UP


class AgentConnection:
    def __init__(self, fd: int) -> None:
        self.fd = fd
        #: Whether this process is not the worker, but a child that the user's code has forked. Such a child must
        #: neither read batches, nor report an outcome, nor keep the socket open.
        self.is_in_child = False
        self._stream = open(fd, "rb", closefd=False)  # noqa: SIM115
        os.register_at_fork(after_in_child=self._close_in_child)

    def receive(self) -> bytes:
        """Return the next message, or b"" if the agent has closed the socket."""
        head = self._stream.read(LENGTH.size)
        if len(head) != LENGTH.size:
            return b""
        (size,) = LENGTH.unpack(head)
        body = self._stream.read(size)
        if len(body) != size:
            return b""
        return body

    def take_unread(self) -> bytes:
        """Return the data buffered after the last message, for a caller that reads the socket itself from now on."""
        os.set_blocking(self.fd, False)
        data = self._stream.read()
        os.set_blocking(self.fd, True)
        return data or b""

    def notify(self) -> None:
        """Make the agent look at the shared memory."""
        os.write(self.fd, NOTIFY)

    def ask(self, request: bytes) -> bytes:
        """Send a request of a workflow, and return the reply."""
        return self._exchange(ASK + LENGTH.pack(len(request)) + request)

    def ask_about_start_up(self) -> bytes:
        """Ask the agent whether this worker must run its app's one-time start-up, or report that it has run it."""
        return self._exchange(START_UP)

    def _exchange(self, question: bytes) -> bytes:
        """Send the agent a request, and return the reply. Exit if the agent has died, because a workflow would handle
        an exception, and might undo its work."""
        data = memoryview(question)
        try:
            while data:
                data = data[os.write(self.fd, data) :]
            reply = self.receive()
        except ConnectionError:
            reply = b""
        if not reply:
            os._exit(0)
        return reply

    def _close_in_child(self) -> None:
        if self.is_in_child:  # a grandchild, in which another file may have the number of the socket
            return
        self.is_in_child = True
        fd, self.fd = self.fd, -1
        os.close(fd)
