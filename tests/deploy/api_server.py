"""A fake API server of Kubernetes, with just enough for the function `lookup` of helm 3."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

from tests.deploy.manifests import Manifests, Object

KINDS = {"Secret": ("/api/v1", "secrets"), "StatefulSet": ("/apis/apps/v1", "statefulsets")}


@contextmanager
def api_server(installed: Manifests, directory: Path) -> Iterator[tuple[str, ...]]:
    """Serve the Secrets and StatefulSets of a release. Yields the options with which `helm template` sees them."""
    answers: dict[str, Object] = {}
    for kind, (prefix, plural) in KINDS.items():
        answers[prefix] = {"resources": [{"name": plural, "kind": kind, "namespaced": True}]}
        for (its_kind, name), one in installed.objects.items():
            if its_kind == kind:
                answers[f"{prefix}/namespaces/default/{plural}/{name}"] = one

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            answer = answers.get(self.path.partition("?")[0])
            self.send_response(200 if answer else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(answer or {}).encode())

        def log_message(self, *_: object) -> None: ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=(0.05,)).start()
        (directory / "kubeconfig").touch(0o600)
        address = f"http://127.0.0.1:{server.server_port}"
        try:
            yield "--dry-run=server", f"--kube-apiserver={address}", f"--kubeconfig={directory / 'kubeconfig'}"
        finally:
            server.shutdown()
