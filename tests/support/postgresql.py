"""A temporary PostgreSQL server from Debian's package."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.cluster import eventually
from tests.support.packages import debian_package
from tests.support.ports import free_port


@contextmanager
def running_postgresql(driver: str) -> Iterator[str]:
    """Yield the URL of an empty database, for SQLAlchemy with this driver."""
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="tiflow-postgres-") as directory:
        options: dict[str, Any] = {"env": debian_package("postgresql"), "cwd": directory}
        if os.getuid() == 0:  # PostgreSQL refuses to run as root
            options["user"] = "nobody"
            shutil.chown(directory, "nobody")
        subprocess.run(
            ["initdb", "--no-sync", "--auth=trust", "-U", "shop", "-E", "UTF8", "."], check=True, **options
        )
        command = ["postgres", "-D", ".", "-F", "-h", "127.0.0.1", "-p", str(port), "-k", ""]
        with subprocess.Popen(command, **options) as server:
            try:
                eventually(lambda: "ready" in Path(directory, "postmaster.pid").read_text(), 60, retry=(OSError,))
                yield f"postgresql+{driver}://shop@127.0.0.1:{port}/postgres"
            finally:
                server.send_signal(signal.SIGINT)
