"""Creates the missing Secrets of a release. It never changes a token, a password or the CA.

$PLAN is JSON: `namespace`, `metadata` of new Secrets, `ca` (name of its Secret), `secrets` (names by purpose).
"""

import json
import os
import ssl
import subprocess
import sys
from base64 import b64decode, b64encode
from http import HTTPStatus
from http.client import HTTPSConnection
from pathlib import Path
from secrets import token_hex
from tempfile import TemporaryDirectory
from urllib.parse import quote

PLAN = json.loads(os.environ["PLAN"])
ACCOUNT = Path(os.environ["ACCOUNT_DIR"])
Data = dict[str, str]


def call(method: str, name: str = "", body: object = None) -> Data:
    """Call the Kubernetes API and return the Secret's data, or {} if a GET finds no Secret."""
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    api = HTTPSConnection(host, port, timeout=30, context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt"))
    path = f"/api/v1/namespaces/{PLAN['namespace']}/secrets/{name}".rstrip("/")
    headers = {
        "Authorization": f"Bearer {(ACCOUNT / 'token').read_text().strip()}",
        "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
    }
    try:
        api.request(method, path, json.dumps(body) if body else None, headers)
        response = api.getresponse()
    except OSError as error:
        sys.exit(
            f"cannot reach Kubernetes at {host}:{port} ({error}); allow this connection, or use your own Secrets"
        )
    if (method, response.status) == ("GET", HTTPStatus.NOT_FOUND):
        return {}
    if response.status >= HTTPStatus.MULTIPLE_CHOICES:
        sys.exit(f"{method} {path}: {response.status} {response.read().decode()}")
    return {key: b64decode(text).decode() for key, text in json.load(response).get("data", {}).items()}


def save(name: str, data: Data, *, exists: bool = False) -> Data:
    encoded = {key: b64encode(text.encode()).decode() for key, text in data.items()}
    if exists:
        saved = call("PATCH", name, {"data": encoded})
    else:
        saved = call("POST", body={"metadata": PLAN["metadata"] | {"name": name}, "data": encoded})
    sys.stdout.write(f"{'updated' if exists else 'created'} Secret {name}: {', '.join(data)}\n")
    return saved


def tiflow(*argv: str) -> str:
    return subprocess.check_output([sys.executable, "-P", "-m", "tiflow", *argv], text=True).strip()


def new_ca() -> Data:
    with TemporaryDirectory() as directory:
        tiflow("cert", "ca", directory)
        return {
            "tls.crt": Path(directory, "ca.pem").read_text(),
            "tls.key": Path(directory, "ca-key.pem").read_text(),
        }


def new_certificate(ca: Data) -> Data:
    with TemporaryDirectory() as directory:
        Path(directory, "ca.pem").write_text(ca["tls.crt"])
        Path(directory, "ca-key.pem").write_text(ca["tls.key"])
        tiflow("cert", "issue", directory, "keda", "--role=metrics", "--days=3650")
        files = {"tls.crt": "keda.pem", "tls.key": "keda-key.pem"}
        return {key: Path(directory, file).read_text() for key, file in files.items()}


def new_passwords(host: str) -> Data:
    password = os.environ.get("MYSQL_PASSWORD") or token_hex(16)
    return {
        "password": password,
        "root-password": os.environ.get("MYSQL_ROOT_PASSWORD") or token_hex(16),
        "url": f"mysql+pymysql://tiflow:{quote(password, safe='')}@{host}:3306/tiflow",
    }


def main() -> None:
    names = dict(PLAN["secrets"])
    if (name := names.pop("mysql", "")) and not call("GET", name):
        save(name, new_passwords(host=name))
    if not PLAN["ca"]:
        return
    ca = call("GET", PLAN["ca"])
    if names.pop("ca", "") and not ca:
        ca = save(PLAN["ca"], new_ca())
    if not {"tls.crt", "tls.key"} <= ca.keys():
        sys.exit(f"security.caSecret = {PLAN['ca']}: found no such Secret with tls.crt and tls.key; create it first")
    for purpose, name in names.items():
        old = call("GET", name)
        if old.get("ca.crt") == ca["tls.crt"]:
            continue
        if purpose == "autoscaler":
            data = new_certificate(ca)
        else:
            data = {} if "token" in old else {"token": tiflow("token", "create", "--offline")}
        save(name, data | {"ca.crt": ca["tls.crt"]}, exists=bool(old))


if __name__ == "__main__":
    main()
