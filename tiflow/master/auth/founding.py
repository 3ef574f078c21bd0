"""How the masters of a new cluster get one CA without a token, if `[security] open-join` is on.

The founder is the peer whose address sorts first. It creates the CA, and starts as usual. Each other peer asks the
founder for the CA before it opens its own ports, and trusts the first certificate that it sees there. Raft forms a
cluster only when all peers are connected, so no peer has to be admitted after that.

The hour of open joining is tied to one CA, which this master created or received during founding. A CA that was
copied into the data directory may belong to an old cluster, so it never starts the hour and is never handed out.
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
from tiflow.errors import FailedPrecondition, InvalidArgument, TiflowError, Unavailable
from tiflow.raft.storage.identity import read_identity
from tiflow.rpc.api.access import Admission, AdmitMaster
from tiflow.sched.actions.admin.open_join_window import OPEN_MS_MAX
from tiflow.security.files import write_file
from tiflow.security.principal import AUTHORITY_DAYS
from tiflow.security.tls import shown_authorities, trust_on_first_use

FILE_NAME = "open-join.json"
CALL_S = 3.0
RETRY_S = 0.5

log = structlog.get_logger()


class Founding(Struct, frozen=True):
    """What a master saves at its first start about the hour in which machines may join without a token, so that a
    restart does not begin that hour again."""

    secret: bytes  #: lets the founder recognize a repeated request from this master
    until_ms: int = 0  #: when joining closes, by the founder's wall clock; 0 while this master waits for the CA
    authority: bytes = b""  #: the certificate of that CA as PEM; empty if the settings name the CA
    admitted: dict[str, bytes] = {}  #: on the founder: the SHA-256 of each admitted peer's secret, by its address
    has_closed: bool = False  #: keeps joining closed even if this master later loses its log

    def is_open(self, now_ms: int) -> bool:
        # The lower bound ends an hour that began while the clock was far ahead, and allows for small corrections.
        return not self.has_closed and self.until_ms - 2 * OPEN_MS_MAX < now_ms < self.until_ms


def founder_of(config: MasterConfig) -> str:
    return min(config.raft.addresses, default=config.advertise_addr)


def prepare(config: MasterConfig) -> Founding | None:
    """Create the CA of a new cluster, or wait until this master has it.

    Returns:
        None if this master must not open joining: the setting is off or was off at the first start, joining was
        closed, or the CA is a copy.

    Raises:
        FailedPrecondition: A file is damaged, or a master with data has no CA.
        OSError: The data directory cannot be written.
    """
    if not config.security.opens_join:
        return None
    if read_identity(Path(config.data_dir, "raft")) is None:
        _begin(config)
    elif len(config.raft.addresses) > 1 and _lacks_authority(config):
        raise FailedPrecondition(
            f"data-dir = {config.data_dir}: has the data of a cluster, but not its CA; {_copy_remedy(config)}. If "
            "no master has these files, create them once with `tiflow cert ca DIR`"
        )
    founding = _load(config)
    if founding is None or founding.has_closed or not founding.until_ms:
        return None
    if founding.authority != _own_authority(config):
        return None
    return founding


def _begin(config: MasterConfig) -> None:
    """Obtain the CA at a master's first start. After a crash at any point, the next start continues from there."""
    founding = _load(config)
    if founding is None:
        # The secret is saved before it is sent, so that a crash cannot use up the single admission.
        founding = Founding(os.urandom(32))
        save(config, founding)
    if config.security.ca_path and not founding.until_ms:
        save(config, Founding(founding.secret, _in_an_hour_ms()))
    _wait_for_authority(config, founding.secret)


def _in_an_hour_ms() -> int:
    return time.time_ns() // 1_000_000 + OPEN_MS_MAX


def save(config: MasterConfig, founding: Founding) -> None:
    write_file(Path(config.data_dir, FILE_NAME), msgspec.json.encode(founding))


def _copy_remedy(config: MasterConfig) -> str:
    target = Path(config.data_dir, OWN_TLS)
    return f"create {target}, and copy {OWN_TLS}/ca.pem and {OWN_TLS}/ca-key.pem from another master into it"


def _load(config: MasterConfig) -> Founding | None:
    path = Path(config.data_dir, FILE_NAME)
    try:
        return msgspec.json.decode(path.read_bytes(), type=Founding)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise FailedPrecondition(f"{path}: is damaged ({error}); start this master with --no-open-join") from None


def _lacks_authority(config: MasterConfig) -> bool:
    return not config.security.ca_path and not has_own_authority(config.data_dir)


def _own_authority(config: MasterConfig) -> bytes:
    if config.security.ca_path or _lacks_authority(config):
        return b""
    return Path(config.data_dir, OWN_TLS, "ca.pem").read_bytes()


def _wait_for_authority(config: MasterConfig, secret: bytes) -> None:
    from tiflow.security.certificates import new_authority  # only now, because cryptography needs memory

    founder = founder_of(config)
    while _lacks_authority(config):
        try:
            if Path(config.data_dir, OWN_TLS, "ca.pem").exists():  # `_install` writes the key first
                raise FailedPrecondition(f"data-dir = {config.data_dir}: has {OWN_TLS}/ca.pem, but not its key")
            if founder == config.advertise_addr:
                _check_no_peer_runs(config)
                _install(config, secret, Admission(*new_authority(AUTHORITY_DAYS), _in_an_hour_ms()))
            else:
                _install(config, secret, _ask_founder(config, founder, secret))
                log.warning("master_joined", founder=founder, how="without a token")
        except Unavailable as error:
            reason = f"{error}; start that master, which creates the CA of a new cluster"
            log.warning("join_waits", throttle="unavailable", reason=reason)
            time.sleep(RETRY_S)
        except InvalidArgument as error:
            log.warning("join_waits", throttle="other_peers", reason=str(error))
            time.sleep(4 * RETRY_S)
        except TiflowError as error:
            reason = (
                f"{error}. To join a cluster that is running, {_copy_remedy(config)}. To begin a new cluster, "
                "stop all masters, delete their data directories, and start them again"
            )
            log.warning("join_waits", throttle="refused", reason=reason)
            time.sleep(4 * RETRY_S)


def _check_no_peer_runs(config: MasterConfig) -> None:
    """Raise FailedPrecondition if a peer already has a CA: a founder that lost its disk must not create another."""
    for peer in config.raft.addresses:
        if peer == config.advertise_addr:
            continue
        with suppress(OSError):
            shown_authorities(peer)
            raise FailedPrecondition(f"the master {peer} already has a CA, but this master does not")


def _ask_founder(config: MasterConfig, founder: str, secret: bytes) -> Admission:
    from tiflow.rpc.to_masters import MasterChannel  # only now, because the client's HTTP/2 needs memory
    from tiflow.security.certificates import is_key_of

    with MasterChannel([founder], CALL_S, tls=trust_on_first_use([founder]), anonymous=True) as channel:
        admission = channel.call(AdmitMaster(config.advertise_addr, secret))
    if not is_key_of(admission.authority_key, admission.authority):
        raise FailedPrecondition(f"{founder} did not return a valid CA")
    return admission


def _install(config: MasterConfig, secret: bytes, admission: Admission) -> None:
    save(config, Founding(secret, admission.until_ms, admission.authority))
    directory = Path(config.data_dir, OWN_TLS)
    write_file(directory / "ca-key.pem", admission.authority_key)
    write_file(directory / "ca.pem", admission.authority, mode=0o644)
