"""Runs the README's example and `tiflow dev` with the programs in PATH. Uses only the standard library.

python3 quickstart.py README VERSION
"""

import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.request import urlopen


def shell(command: str) -> str:
    return subprocess.run(command, shell=True, check=True, stdout=subprocess.PIPE, text=True).stdout


def main(readme: str, version: str) -> None:
    assert [name for _, name in socket.if_nameindex() if name.startswith("eth")] == [], "this machine has a network"
    os.environ["HOME"] = tempfile.mkdtemp()
    os.environ.pop("XDG_DATA_HOME", None)  # `tiflow dev` would keep its cluster there
    os.chdir(os.environ["HOME"])
    assert shell("tiflow --version").strip() == version
    Path("tasks.py").write_text(readme.partition("```python\n")[2].partition("```")[0])
    receipt = "charged ada 1200 cents for parcel 7"
    assert shell("python tasks.py").strip() == receipt  # it starts a cluster

    with subprocess.Popen(["tiflow", "dev"], stdout=subprocess.PIPE, text=True) as cluster:
        try:
            assert cluster.stdout is not None
            assert any("The cluster is ready" in line for line in cluster.stdout), "`tiflow dev` has ended"
            assert shell("python tasks.py 2>&1").strip() == receipt  # it finds this one
            assert shell("tiflow job run -- echo hello") == "hello\n"
            assert "succeeded" in shell("tiflow job list")
            assert "1 alive" in shell("tiflow status")
            with urlopen("http://127.0.0.1:10250/") as dashboard:
                assert b"<html" in dashboard.read()
        finally:
            cluster.terminate()
            cluster.communicate()
    assert cluster.returncode == 0, f"`tiflow dev` ended with {cluster.returncode}"


if __name__ == "__main__":
    main(Path(sys.argv[1]).read_text(), sys.argv[2])
