"""Without Landlock, a task can write to every sandbox of its project, even while the executor is setting it up."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

#: Just before a directory changes its owner, a task tries to replace it with a link to the executor's key.
WITH_HOSTILE_TASK = """
import contextlib, os, sys
from tiflow.exec.linux import task_user
from tiflow.exec.sandboxes.pool import SandboxPool

data_dir = sys.argv[1]
user = task_user.set_up("nobody", {}, f"{data_dir}/homes")
pool = SandboxPool(data_dir, b"key", None)

def attack(event, arguments):
    if event == "os.chown" and isinstance(arguments[0], str):
        with contextlib.suppress(PermissionError), task_user.file_access(user.uid):
            os.rename(arguments[0], f"{arguments[0]}.moved")
            os.symlink(f"{data_dir}/key", arguments[0])

sys.addaudithook(attack)
"""
#: Prepares the directory of a container, without the mounts, which need further privileges.
MOUNT_IMAGE = """
from tiflow.exec.agent.actions import Container
from tiflow.exec.supervisor.isolation import container

container.mount = lambda *arguments: None
with contextlib.suppress(NotADirectoryError):
    container.mount_image(Container(data_dir), pool.take("task", user).path, user.gid, in_user_namespace=False)
"""


def keeps_key_private(code: str) -> bool:
    with tempfile.TemporaryDirectory() as data_dir:  # tasks cannot enter the parents of `tmp_path`
        key = Path(data_dir, "key")
        key.touch(0o600)
        subprocess.run([sys.executable, "-c", WITH_HOSTILE_TASK + code, data_dir], timeout=120, check=True)
        status = key.stat()
    return (status.st_uid, status.st_mode & 0o777) == (0, 0o600)


def test_a_link_in_place_of_the_temporary_directory_is_not_followed():
    assert keeps_key_private("pool.take('task', user)")


def test_a_link_in_place_of_the_directory_of_a_container_is_not_followed():
    assert keeps_key_private(MOUNT_IMAGE)
