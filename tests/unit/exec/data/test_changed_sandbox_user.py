"""An executor with `sandbox.user` takes over the results that it wrote when it ran as that user itself."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

START = """
import sys
from tiflow.exec.sandboxes import pool
from tiflow.exec.linux import task_user

user = task_user.set_up("nobody", {}, sys.argv[1] + "/homes")
print(pool.SandboxPool(sys.argv[1], b"key", None).take("task", user).exists)
print(open(sys.argv[1] + "/results/1/0.1").read(), open(sys.argv[1] + "/files/1/0.1").read())
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_four_capabilities_are_enough_to_make_sandboxes_and_to_read_old_results():
    with tempfile.TemporaryDirectory() as data_dir:  # tasks cannot enter the parents of `tmp_path`
        for part in ("work", "results", "files"):
            file = Path(data_dir, part, "1/0.1")
            file.parent.mkdir(parents=True)
            file.write_text(part)
            for path in (file, *file.parents[:3]):
                shutil.chown(path, "nobody")
                path.chmod(0o700)

        argv = ("setpriv", "--bounding-set=-all,+chown,+kill,+setgid,+setuid", sys.executable, "-c", START, data_dir)
        done = subprocess.run(argv, capture_output=True, text=True, timeout=120, check=False)

    assert done.stdout == "True\nresults files\n", done.stderr
