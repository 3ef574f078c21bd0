"""Downloads from the HTTP port of the first master."""

from http.client import HTTPConnection, HTTPResponse

from tests.support.cluster import Cluster


def begin(cluster: Cluster, path: str, **headers: str) -> HTTPResponse:
    connection = HTTPConnection(cluster.http_addresses["m1"])
    connection.request(
        "GET", f"/api/v1/{path}", headers={"connection": "close", **dict(cluster.metadata()), **headers}
    )
    return connection.getresponse()


def get(cluster: Cluster, path: str, status: int = 200, **headers: str) -> bytes:
    with begin(cluster, path, **headers) as response:
        body = response.read()
    assert response.status == status, body
    return body
