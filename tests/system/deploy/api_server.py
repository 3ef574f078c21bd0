"""A fake API server of Kubernetes, with just enough for `lookup` of helm 3 and for the Job that creates Secrets."""

import json
import ssl
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

from tiflow.security import certificates
from tiflow.security.principal import MASTER, Principal

Object = dict[str, Any]
Objects = dict[tuple[str, str], Object]  #: by kind and name
KINDS = {"secrets": "Secret", "statefulsets": "StatefulSet"}
VERBS = {"GET": "get", "POST": "create", "PATCH": "patch"}


@contextmanager
def api_server(objects: Objects, directory: Path, rules: Sequence[Object] | None = None) -> Iterator[int]:
    """Serve and change `objects`, as far as the `rules` of a Role allow. Writes `ca.crt`, and yields the port."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", "0"))) or "{}")
            status, answer = _answer(objects, rules, VERBS[self.command], self.path.partition("?")[0], body)
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

        do_POST = do_PATCH = do_GET

        def log_message(self, *_: object) -> None: ...

    (directory / "ca.crt").write_bytes(certificates.create_authority(directory, 1).read_bytes())
    paths = certificates.issue(directory, Principal(MASTER, "api"), ["127.0.0.1"], 1)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(paths.cert_path, paths.key_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def _answer(
    objects: Objects, rules: Sequence[Object] | None, verb: str, path: str, body: Object
) -> tuple[int, Object]:
    if path == "/apis/apps/v1":
        return 200, {"resources": [{"name": "statefulsets", "kind": "StatefulSet", "namespaced": True}]}
    if path == "/api/v1":
        return 200, {"resources": [{"name": "namespaces", "kind": "Namespace", "namespaced": False}]}
    if path == "/api/v1/namespaces/default":
        return (200, objects["Namespace", "default"]) if ("Namespace", "default") in objects else (403, {})
    resource, _, name = path.partition("/namespaces/default/")[2].partition("/")
    if rules is not None and not any(
        verb in rule["verbs"] and resource in rule["resources"] and name in rule.get("resourceNames", [name])
        for rule in rules
    ):
        return 403, {}
    key = KINDS.get(resource, ""), name or body.get("metadata", {}).get("name")
    if verb == "create":
        return (409, {}) if key in objects else (201, objects.setdefault(key, body))
    if key not in objects:
        return 404, {}
    if verb == "patch":
        objects[key]["data"] |= body["data"]
    return 200, objects[key]
