"""A client of server-sent events."""

import gzip
import json
from base64 import b64decode
from collections.abc import Iterable, Iterator
from http.client import HTTPConnection
from typing import Any

from tests.support.rest import Http


def parse(lines: Iterable[bytes]) -> Iterator[dict[str, Any]]:
    """Yield the complete messages."""
    fields: dict[str, Any] = {}
    for line in lines:
        if line == b"\n":
            yield {"event": ""} | fields | {"data": json.loads(fields.get("data", "null"))}
            fields = {}
        else:
            name, _, value = line.decode().partition(":")
            fields[name] = value.strip()


def cells(data: bytes | str, total: int) -> str:
    """Return a digit for each task of a grid, or of the `cells` of an event."""
    data = gzip.decompress(b64decode(data)) if isinstance(data, str) else data
    return data[::-1].hex()[::-1][:total]


class Subscriber:
    def __init__(self, http: Http, query: str, last_id: str = "") -> None:
        self._connection = HTTPConnection(http.address, timeout=60)
        self._connection.request("GET", f"/api/v1/events?{query}", headers=http.proof | {"last-event-id": last_id})
        self.response = self._connection.getresponse()
        assert self.response.headers.get_content_type() == "text/event-stream", self.response.read()
        self.messages = parse(self.response)
        self.last_id = next(self.messages)["id"]

    def next(self, event: str = "changes") -> Any:
        for message in self.messages:
            self.last_id = message.get("id", self.last_id)
            if message["event"] == event:
                return message["data"]
            assert message["event"] != "reset", message
        raise ConnectionError("the stream has ended")

    def close(self) -> None:
        self._connection.close()
