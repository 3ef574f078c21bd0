"""Up to 0.4.0, the shipped settings kept the data of masters and executors in /tmp/df."""

import os
import shlex

from tiflow.errors import FailedPrecondition

OLD_PARENT = "/tmp/df"
#: the `data-dir` of each shipped settings file, and what a server leaves in it
_SHIPPED = {"~/.local/share/tiflow/master": "raft", "~/.local/share/tiflow/executor": "executor.json"}


def check_nothing_left_behind(data_dir: str) -> None:
    """Raise FailedPrecondition if the shipped settings would start an empty server beside its old data."""
    if data_dir not in _SHIPPED:
        return
    new = os.path.expanduser(data_dir)
    old = os.path.join(OLD_PARENT, os.path.basename(new))
    if os.path.exists(f"{old}/{_SHIPPED[data_dir]}") and not os.path.exists(f"{new}/{_SHIPPED[data_dir]}"):
        move = f"mkdir -p {shlex.quote(new)} && mv -T {old} {shlex.quote(new)}"
        raise FailedPrecondition(
            f"data-dir = {data_dir}: is new, but {old} has data, which a reboot may delete; stop the server that "
            f"uses it, and run `{move}`. If you do not need that data, delete it, or pass --data-dir"
        )
