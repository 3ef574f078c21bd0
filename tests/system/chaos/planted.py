"""Bugs that `--plant` puts into the masters, to show that the soak finds them."""

BUGS = {
    # The leader reassigns an executor's tasks before the executor has had to kill them.
    "short-lease": """
from tiflow.master.executors import lease_deadlines
lease_deadlines.margin_s = lambda ttl_s: -ttl_s / 2
""",
    # Each master answers reads from its own state, which may be behind.
    "stale-reads": """
from tiflow.master.server import requests
check_right = requests.RequestRouter.check_right
def check_and_accept_stale(self, kind, caller):
    check_right(self, kind, caller)
    if caller.principal.kind != requests.MASTER:
        requests.reads_stale.set(kind in requests.STALE_READS)
requests.RequestRouter.check_right = check_and_accept_stale
""",
}
