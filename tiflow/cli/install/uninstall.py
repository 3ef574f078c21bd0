"""The check before `install.sh uninstall`. It fails, and says why, if the other masters need this one."""

import sys

from tiflow.cli.install.host import Host
from tiflow.cli.install.services import missing_voters
from tiflow.errors import TiflowError

if __name__ == "__main__":
    try:
        if missing_voters(Host()) is not None:
            sys.exit(
                "Without this master, the others have no majority, and the cluster stops; see `tiflow raft status`."
            )
    except (TiflowError, OSError) as error:
        sys.exit(f"Cannot tell whether other masters need this one: {error}")
