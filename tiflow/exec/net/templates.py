"""The templates that the leader has sent in one session. `tiflow.master.executors.templates` is the other end."""

from tiflow.errors import InvalidArgument
from tiflow.exec.agent.actions import DecodedTemplate
from tiflow.exec.prepare import decode
from tiflow.rpc import tiflow_pb2 as pb


class ReceivedTemplates:
    def __init__(self) -> None:
        self._templates: dict[
            int, DecodedTemplate | str
        ] = {}  #: by number; a text says why a template cannot be used

    def find(self, message: pb.Assignment) -> DecodedTemplate:
        """Return the template that an assignment brings or names. Raises InvalidArgument."""
        number = message.template
        if not number:
            return decode.template(message)
        if message.spec:
            if number == 1:
                self._templates.clear()
            try:
                self._templates[number] = decode.template(message)
            except InvalidArgument as error:
                self._templates[number] = str(error)
        found = self._templates.get(number)
        if not isinstance(found, DecodedTemplate):
            raise InvalidArgument(found or f"template = {number}: the leader has not sent it on this connection")
        return found
