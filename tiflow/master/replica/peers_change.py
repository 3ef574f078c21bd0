"""The error for a master that ran alone, and is then started with `peers`."""

from pathlib import Path
from shlex import quote

from tiflow.config.master import MasterConfig
from tiflow.config.security import OWN_TLS
from tiflow.errors import FailedPrecondition
from tiflow.raft.storage.identity import read_identity


def check_same_peers(config: MasterConfig) -> None:
    """Raise FailedPrecondition with the steps from one master to several. Raft reports all other changes."""
    member = read_identity(Path(config.data_dir, "raft"))
    if member is None or len(member.members) > 1 or len(config.raft.peers) <= 1:
        return
    directory = quote(config.data_dir.rstrip("/"))
    peers = ",".join(config.raft.peers)
    keys = " ".join(name for name in (OWN_TLS, "secret-keys") if Path(config.data_dir, name).exists())
    security = config.security
    paths = {"--ca-path": security.ca_path, "--cert-path": security.cert_path, "--key-path": security.key_path}
    options = "".join(f" {option} {quote(path)}" for option, path in paths.items() if path)
    save = (
        f"tiflow cluster backup --offline {directory} single.backup{options} && "
        f"(umask 077 && tar -C {directory} -cf keys.tar {keys or '-T /dev/null'}) && "
        f"mv {directory} {directory}.old"
    )
    restore = (
        "(umask 077 && mkdir -p keys.tmp && tar -C keys.tmp -xf keys.tar) && "
        f"tiflow cluster restore single.backup --data-dir {directory} --advertise-addr {config.advertise_addr} "
        f"--peers {peers} --keys keys.tmp && rm -r keys.tmp keys.tar"
    )
    raise FailedPrecondition(
        f"data-dir = {config.data_dir}: belongs to a master that ran alone, and peers cannot be added to it. Stop "
        f"all masters first. If you do not need the jobs, run `rm -rf {directory}` on each master, and delete the "
        f"data directory of each executor. To keep the jobs of this master, run `{save}` here, copy both files to "
        f"the other masters and delete their data directories, and run `{restore}` on each master, with its own "
        "--advertise-addr. Then start all masters with these peers"
    )
