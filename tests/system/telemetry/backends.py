"""Real backends on the loopback interface: Phoenix from PyPI, Prometheus from conda-forge, and rsyslog from Debian.

`python -m tests.system.telemetry.backends` installs them, so that the tests can run without a network.
"""

import json
import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest

from tests.support.cluster import REPOSITORY, eventually
from tests.support.ports import free_port
from tests.support.pythons import UV, conda_environment, python_of

PHOENIX, RSYSLOG = REPOSITORY / ".tools/phoenix-23.7.0", REPOSITORY / ".tools/rsyslog"
START_S = 300


def install() -> None:
    _prometheus_program()
    if not (PHOENIX / "bin/phoenix").exists():
        subprocess.run([*UV, "venv", "--clear", "--python", python_of("3.13"), PHOENIX], check=True)
        subprocess.run([*UV, "pip", "install", "--python", PHOENIX, "arize-phoenix==23.7.0"], check=True)
    if not (RSYSLOG / "usr/sbin/rsyslogd").exists():  # to install the package would start a daemon
        RSYSLOG.mkdir(exist_ok=True)
        download = ["apt-get", "download", "-qq", "rsyslog", "libestr0", "libfastjson4"]
        subprocess.run(download, cwd=RSYSLOG, check=True)
        for package in sorted(RSYSLOG.glob("*.deb")):
            subprocess.run(["dpkg-deb", "-x", package, RSYSLOG], check=True)


def _prometheus_program() -> Path:
    return conda_environment("3.12", "prometheus=2.34.0", client=False) / "bin/prometheus"


@contextmanager
def running(*argv: object, **variables: object) -> Iterator[None]:
    env = os.environ | {name: str(value) for name, value in variables.items()}
    with subprocess.Popen(list(map(str, argv)), env=env, stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


def get(url: str, **query: object) -> Any:
    try:
        with urlopen(f"{url}?{urlencode(query)}", timeout=60) as response:
            return json.load(response)
    except HTTPError as error:
        error.close()  # or Python warns about the open response
        raise


@contextmanager
def phoenix(directory: Path) -> Iterator[str]:
    """Yield the URL of a backend for traces."""
    port = free_port()
    settings = {"HOST": "127.0.0.1", "PORT": port, "GRPC_PORT": free_port(), "WORKING_DIR": directory}
    settings |= {"TELEMETRY_ENABLED": "false", "ALLOW_EXTERNAL_RESOURCES": "false"}
    variables = {f"PHOENIX_{name}": value for name, value in settings.items()}
    with running(PHOENIX / "bin/phoenix", "serve", **variables):
        url = f"http://127.0.0.1:{port}"
        eventually(lambda: get(f"{url}/v1/projects"), START_S, every_s=0.5, retry=(OSError,))
        yield url


@contextmanager
def prometheus(directory: Path, target_port: int) -> Iterator[str]:
    """Yield the URL for queries."""
    scrape = {
        "job_name": "app",
        "scrape_interval": "1s",
        "static_configs": [{"targets": [f"127.0.0.1:{target_port}"]}],
    }
    (config := directory / "prometheus.yml").write_text(json.dumps({"scrape_configs": [scrape]}))
    address = f"127.0.0.1:{free_port()}"
    options = f"--config.file={config}", f"--web.listen-address={address}", f"--storage.tsdb.path={directory}/tsdb"
    with running(_prometheus_program(), *options, "--log.level=error"):
        yield f"http://{address}/api/v1/query"


@contextmanager
def rsyslog(directory: Path, source: Path) -> Iterator[Path]:
    """Ship the JSON lines of a file, and yield the file that receives their job, function, trace and message."""
    (libraries,) = {path.parent.parent for path in RSYSLOG.glob("usr/lib/*/rsyslog/imfile.so")}
    (config := directory / "rsyslog.conf").write_text(f"""
global(workDirectory="{directory}")
module(load="imfile")
input(type="imfile" file="{source}" tag="executor")
template(name="row" type="string" string="%$!line!job_id%|%$!line!function%|%$!line!trace_id%|%$!line!message%\\n")
if parse_json($msg, "\\$!line") == 0 then action(type="omfile" file="{directory}/shipped" template="row")
""")
    (directory / "shipped").touch()
    argv = RSYSLOG / "usr/sbin/rsyslogd", "-n", "-iNONE", f"-f{config}", f"-M{libraries}/rsyslog"
    with running(*argv, LD_LIBRARY_PATH=libraries):
        yield directory / "shipped"


class MetricsReceiver(ThreadingHTTPServer):
    """Takes OTLP over HTTP. The releases of Prometheus in Debian 12 and conda-forge cannot."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _MetricsHandler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1/metrics"
        self.values: dict[tuple[str, str], int] = {}  #: by the name of the counter and the instance
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def by_instance(self, name: str) -> list[int]:
        return [value for (counter, _), value in list(self.values.items()) if counter == name]


class _MetricsHandler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = ExportMetricsServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
        for one in request.resource_metrics:
            instance = {pair.key: pair.value.string_value for pair in one.resource.attributes}["service.instance.id"]
            for metric in (metric for scope in one.scope_metrics for metric in scope.metrics):
                self.server.values[metric.name, instance] = sum(point.as_int for point in metric.sum.data_points)
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


if __name__ == "__main__":
    install()
