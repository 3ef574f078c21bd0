"""How the masters of a new cluster get one CA without a token, if `[security] open-join` is on.

The founder is the peer whose address sorts first. It creates the CA, and starts as usual. Each other peer asks the
founder for the CA before it opens its own ports, and trusts the first certificate that it sees there. Raft forms a
cluster only when all peers are connected, so no peer has to be admitted after that.
"""

import os
import time
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog
from msgspec import Struct

from tiflow.config.master import MasterConfig
from tiflow.config.security import OWN_TLS, has_own_authority
from tiflow.errors import FailedPrecondition, TiflowError, Unavailable
from tiflow.raft.identity import read_identity
from tiflow.rpc import api
from tiflow.rpc.channel import MasterChannel
from tiflow.rpc.tls import shown_authorities, trust_on_first_use
from tiflow.sched.model import OPEN_JOIN_MS
from tiflow.security.files import write_file

FILE_NAME = "open-join.json"
CALL_S = 3.0
RETRY_S = 0.5

log = structlog.get_logger()


class Founding(Struct, frozen=True):
    """What a master remembers from its first start, so that a restart does not begin the hour again."""

    until_ms: int  #: wall clock at which joining closes; the other peers take this time from the founder
    secret: bytes  #: by which the founder recognizes a repeated request of this master
    admitted: dict[str, bytes] = {}  #: on the founder: the SHA-256 of each admitted peer's secret, by its address

    def is_open(self, now_ms: int) -> bool:
        # The lower bound ends an hour that began while the clock was far ahead, and allows for small corrections.
        return self.until_ms - 2 * OPEN_JOIN_MS < now_ms < self.until_ms


def founder_of(config: MasterConfig) -> str:
    return min(config.raft.peers, default=config.advertise_addr)


def prepare(config: MasterConfig) -> Founding | None:
    """Wait until this master has the CA of its cluster, or may create it.

    Returns:
        None if the setting is off, or was off at the first start.

    Raises:
        FailedPrecondition: A file is damaged, or a master with data has no CA.
        OSError: The data directory cannot be written.
    """
    if not config.security.opens_join:
        return None
    is_new = read_identity(Path(config.data_dir, "raft")) is None
    founding = _load(config)
    secret = founding.secret if founding else os.urandom(32)
    if _lacks_authority(config):
        if not is_new:
            raise FailedPrecondition(
                f"data-dir = {config.data_dir}: has the data of a cluster, but not its CA; {copy_remedy(config)}. If "
                "no master has these files, create them once with `tiflow cert ca DIR`"
            )
        # The secret is saved before it is sent, so that a crash cannot use up the single admission.
        save(config, Founding(0, secret))
        _wait_for_authority(config, secret)
        founding = _load(config)
    if is_new and (founding is None or not founding.until_ms):
        founding = Founding(time.time_ns() // 1_000_000 + OPEN_JOIN_MS, secret)
        save(config, founding)
    return founding


def save(config: MasterConfig, founding: Founding) -> None:
    write_file(Path(config.data_dir, FILE_NAME), msgspec.json.encode(founding))


def copy_remedy(config: MasterConfig) -> str:
    return f"copy {OWN_TLS}/ca.pem and {OWN_TLS}/ca-key.pem from the data directory of another master"


def _load(config: MasterConfig) -> Founding | None:
    path = Path(config.data_dir, FILE_NAME)
    try:
        return msgspec.json.decode(path.read_bytes(), type=Founding)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise FailedPrecondition(f"{path}: is damaged ({error}); start this master with --no-open-join") from None


def _lacks_authority(config: MasterConfig) -> bool:
    return len(config.raft.peers) > 1 and not config.security.ca_path and not has_own_authority(config.data_dir)


def _wait_for_authority(config: MasterConfig, secret: bytes) -> None:
    """Return when the CA is in the data directory, or when this master is the founder and no peer has a CA."""
    founder = founder_of(config)
    while _lacks_authority(config):
        try:
            if founder == config.advertise_addr:
                _check_no_peer_runs(config)
                return
            _fetch_authority(config, founder, secret)
        except Unavailable as error:
            reason = f"{error}; start that master, which creates the CA of a new cluster"
            log.warning("join_waits", throttle="unavailable", reason=reason)
            time.sleep(RETRY_S)
        except TiflowError as error:
            reason = (
                f"{error}. To join a cluster that is running, {copy_remedy(config)}. To begin a new cluster, stop "
                "all masters, delete their data directories, and start them again"
            )
            log.warning("join_waits", throttle="refused", reason=reason)
            time.sleep(4 * RETRY_S)


def _check_no_peer_runs(config: MasterConfig) -> None:
    """Raise FailedPrecondition if a peer already has a CA: a founder that lost its disk must not create another."""
    for peer in config.raft.peers:
        if peer == config.advertise_addr:
            continue
        with suppress(OSError):
            shown_authorities(peer)
            raise FailedPrecondition(f"the master {peer} already has a CA, and this one has none")


def _fetch_authority(config: MasterConfig, founder: str, secret: bytes) -> None:
    with MasterChannel([founder], CALL_S, tls=trust_on_first_use([founder]), anonymous=True) as channel:
        admission = channel.call(api.AdmitMaster(config.advertise_addr, secret))
    save(config, Founding(admission.until_ms, secret))
    directory = Path(config.data_dir, OWN_TLS)
    write_file(directory / "ca-key.pem", admission.authority_key)
    write_file(directory / "ca.pem", admission.authority, mode=0o644)
    log.warning("master_joined", founder=founder, how="without a token")
