"""A client of the REST API of real masters."""

import json
import ssl
from http.client import HTTPConnection, HTTPSConnection
from typing import Any, Self

from tests.support.cluster import Cluster
from tiflow.web.route import PREFIX

WAITS = {"argv": ["true"], "selectors": ["nowhere"]}


class Http:
    def __init__(self, address: str, tls: ssl.SSLContext | None = None, token: str = "") -> None:
        self.address, self._tls, self.token = address, tls, token

    @classmethod
    def of(cls, cluster: Cluster, name: str = "m1") -> Self:
        """Return a client of a master, by default that of an administrator."""
        return cls(cluster.http_addresses[name], token=cluster.user_token or cluster.admin_token(name))

    @property
    def proof(self) -> dict[str, str]:
        return {"authorization": f"Bearer {self.token}"} if self.token else {}

    def send(self, method: str, path: str, body: Any = None, **headers: str | None) -> tuple[int, Any]:
        connection = HTTPSConnection(self.address, context=self._tls) if self._tls else HTTPConnection(self.address)
        data = body if body is None or isinstance(body, bytes) else json.dumps(body)
        given = {"content_type": "application/json"} | self.proof | headers
        named = {name.replace("_", "-"): text for name, text in given.items() if text is not None}
        try:
            connection.request(method, path if path.startswith("/") else PREFIX + path, data, named)
            response = connection.getresponse()
            answer = (
                json.load(response) if response.headers["content-type"] == "application/json" else response.read()
            )
        finally:
            connection.close()
        assert response.status == 200 or answer.keys() == {"code", "message", "request_id"}
        assert response.status != 503 or response.headers["retry-after"]
        assert "sandbox" in response.headers["content-security-policy"]
        return response.status, answer

    def __call__(self, method: str, path: str, body: Any = None, **headers: str | None) -> Any:
        status, answer = self.send(method, path, body, **headers)
        assert status == 200, answer
        return answer

    def change_matching(self, body: dict[str, Any], query: str = "") -> list[str]:
        """Send all slices of a bulk action, which must refuse no job, and return the ids of the jobs."""
        ids = []
        while True:
            answer = self("POST", f"jobs/matching{query}", body)
            assert not answer["errors"]
            ids += [job["id"] for job in answer["jobs"]]
            if not answer["cursor"]:
                return ids
            body = body | {"cutoff": answer["cutoff"], "cursor": answer["cursor"]}

    def all(self, path: str, key: str, *fields: str) -> list[Any]:
        """Return fields of the entries of all pages."""
        pages = [self("GET", path)]
        while token := pages[-1]["next_page_token"]:
            pages.append(self("GET", f"{path}&page_token={token}"))
        return ["/".join(str(entry[name]) for name in fields) for page in pages for entry in page[key]]
