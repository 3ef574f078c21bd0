"""The settings of a master."""

import re
from typing import Annotated, Any
from urllib.parse import urlsplit

from msgspec import Struct
from msgspec.structs import replace

from tiflow.base.addresses import address_port, normal_address, parse_address
from tiflow.base.durations import show_duration
from tiflow.base.shared_store import check_is_url, check_url
from tiflow.base.text import show
from tiflow.base.toml import Where
from tiflow.config.executor_groups import parse_executor_groups
from tiflow.config.security import (
    MasterSecurity,
    check_master_security,
)
from tiflow.config.settings import (
    SHARED_OVERRIDES,
    LogConfig,
    ResultsConfig,
    check_addresses,
    load_settings,
)
from tiflow.config.sso import SsoConfig, check_sso
from tiflow.config.units import Duration, SettingRange, Size
from tiflow.errors import InvalidArgument
from tiflow.security.files import check_trusted
from tiflow.spec import rules

SHORT_LEASE, SINGLE_MASTER_LEASE = Duration("5s"), Duration("2m")  #: the defaults of keepalive-ttl
SILENT_HEARTBEATS = 10  #: see `MasterConfig.silence_ms`
VOTE_RETRY_MS = 300  #: time that a second round of votes adds to an election
NEW_PEERS_FILE = "new-peers"  #: in the data directory: the peers that the systemd unit puts into the settings
MASTERS_MAX = 7
_DASHBOARD_URL = re.compile(
    r"https?://([\w.-]+|\[[0-9a-fA-F]*:[0-9a-fA-F:]+\])(:[0-9]{1,5})?(/[\w./~%-]*)?", re.ASCII
)
_OVERRIDES = SHARED_OVERRIDES | {
    "http_addr": "http-addr",
    "ca_key_path": "security.ca-key-path",
    "tokens": "security.tokens",
    "peers": "raft.peers",
    "raft_port": "raft.port",
    "finalize_after": "raft.finalize-after",
    "metadata_url": "metadata.url",
}


class RaftSettings(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    #: HOST:PORT or NAME=HOST:PORT of all masters, including this one; empty: a single master
    peers: tuple[str, ...] = ()
    port: int = 0  #: port for the log connections of the other masters; 0: any free port
    heartbeat: Annotated[Duration, SettingRange("10ms", "10s")] = Duration("100ms")
    election_timeout_min: Annotated[Duration, SettingRange("50ms", "1m")] = Duration("500ms")
    election_timeout_max: Annotated[Duration, SettingRange("50ms", "2m")] = Duration("1s")
    leader_fallback: Annotated[Duration, SettingRange("50ms", "2m")] = Duration("1s")
    snapshot_entries: Annotated[int, rules.Between(100, 10_000_000)] = 50_000
    #: free disk space below which this master accepts no new work and transfers the leadership
    disk_reserve: Annotated[Size, SettingRange("0B", "1TiB")] = Size("64MiB")
    #: time after which an upgrade of all masters is final
    finalize_after: Annotated[Duration | None, SettingRange("0s", "3650d", off="never")] = Duration("24h")

    @property
    def addresses(self) -> tuple[str, ...]:
        """The address of each peer."""
        return tuple(peer.rpartition("=")[2] for peer in self.peers)

    @property
    def names(self) -> tuple[str, ...]:
        """The name of each peer. An unnamed peer is known by its address."""
        return tuple(peer.partition("=")[0] for peer in self.peers)


class MetadataConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    url: str = ""  #: SQLAlchemy URL of a database that mirrors all jobs; "": none
    #: how long finished jobs stay in memory; after that, they are archived
    retention: Annotated[Duration, SettingRange("0s", "3650d")] = Duration("5m")
    #: how long the database keeps a job after it ends; a job that the masters still have stays longer
    keep: Annotated[Duration, SettingRange("0s", "3650d")] = Duration("365d")
    #: memory that the records of all projects may use in each master; see `sched.actions.quotas`
    memory_max: Annotated[Size, SettingRange("1MiB", "1024TiB")] = Size("4GiB")
    #: what masters without data do if the database has unfinished jobs of another cluster
    on_lost_data: Annotated[str, rules.OneOf(("refuse", "restore"))] = "refuse"


class ArchiveConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """When archived jobs expire from the masters."""

    #: how long a successful job is kept after it ends, unless the job sets its own `keep`
    keep: Annotated[Duration, SettingRange("0s", "3650d")] = Duration("7d")
    #: the same for a job that has failed or was canceled
    keep_failed: Annotated[Duration, SettingRange("0s", "3650d")] = Duration("30d")
    #: approximate size of all archived jobs; above it, succeeded jobs expire first
    size_max: Annotated[Size, SettingRange("1B", "1024TiB")] = Size("4GiB")


class DataConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The data that clients send with their jobs: large values, lists of items, files and code."""

    #: maximum size of the data of each project, not counting copies
    quota: Annotated[Size, SettingRange("1B", "1024TiB")] = Size("8GiB")
    #: time after which the data of a client that no longer responds is removed
    lease: Annotated[Duration, SettingRange("1s", "24h")] = Duration("30s")
    #: how long after the end of an archived job its data is kept. The result of a workflow stays with the job, and so
    #: does the data of a failed or canceled job while there is room
    keep: Annotated[Duration, SettingRange("0s", "3650d")] = Duration("168h")


class BackupConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    to: str = ""  #: a directory or an fsspec URL; "": no scheduled backups
    every: Annotated[Duration, SettingRange("1s", "3650d")] = Duration("1h")
    keep: Annotated[int, rules.Between(1, 1_000_000)] = 48  #: number of backups; older ones are deleted


class HttpConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    #: host names by which clients may call the REST API, besides localhost and the masters' own host names
    allowed_hosts: tuple[str, ...] = ()
    metrics_addr: str = ""  #: a second address, with only health and metrics; "": none
    cluster_name: str = ""  #: shown on each page of the dashboard
    cert_path: str = ""  #: PEM file of the operator's own certificate for the host of `dashboard_url`; "": none
    key_path: str = ""  #: PEM file of its private key


class MasterConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    name: str = ""  #: name of this master; "": the advertise address
    addr: str = "127.0.0.1:10240"
    advertise_addr: str = ""  #: address at which others reach this master; "": addr
    http_addr: str = "127.0.0.1:10250"  #: address of the HTTP server; "": no HTTP server
    dashboard_url: str = ""  #: the address at which browsers open the dashboard, ending with "/"; "": unknown
    data_dir: str = "./data/master"
    keepalive_ttl: Annotated[Duration | None, SettingRange("500ms", "1h", off="auto")] = None  #: see `lease`
    keepalive_interval: Annotated[Duration, SettingRange("10ms", "10m")] = Duration("500ms")
    keepalive_stretch_max: Annotated[Duration, SettingRange("0s", "30s")] = Duration("6s")
    restore_ignores_clock: bool = False  #: see `check_clock_for_restore`
    raft: RaftSettings = RaftSettings()
    http: HttpConfig = HttpConfig()
    metadata: MetadataConfig = MetadataConfig()
    archive: ArchiveConfig = ArchiveConfig()
    data: DataConfig = DataConfig()
    backup: BackupConfig = BackupConfig()
    results: ResultsConfig = ResultsConfig()
    executor_groups: dict[str, Any] = {}  #: see `parse_executor_groups`
    security: MasterSecurity = MasterSecurity()
    sso: SsoConfig = SsoConfig()
    log: LogConfig = LogConfig()

    @property
    def dashboard_host(self) -> str:
        """The host in `dashboard_url`, in lower case; "" if there is none."""
        return urlsplit(self.dashboard_url).hostname or ""

    def private_files(self) -> list[tuple[str, str]]:
        """Return the key and the path of each setting that names a file with a credential. Paths may be empty."""
        own = [("http.key-path", self.http.key_path), ("sso.client-secret-file", self.sso.client_secret_file)]
        return [*self.security.private_files(), *own]

    def check_owners(self) -> None:
        """Raise FailedPrecondition if another user could have planted one of the files."""
        self.security.check_owners()
        public = [("http.cert-path", self.http.cert_path), ("sso.ca-path", self.sso.ca_path)]
        for key, path in (*public, *self.private_files()):
            if path:
                check_trusted(path, key)

    @property
    def lease(self) -> Duration:
        """The cluster's lease. A single master has no successor, so its default lease outlasts a restart."""
        if self.keepalive_ttl is not None:
            return self.keepalive_ttl
        return SHORT_LEASE if len(self.raft.peers) > 1 else SINGLE_MASTER_LEASE

    @property
    def silence_ms(self) -> int:
        """The time without an acknowledged heartbeat after which an executor receives and begins no calls."""
        return min(self.lease.ms, max(SHORT_LEASE.ms, SILENT_HEARTBEATS * self.keepalive_interval.ms))

    def roster_entries(self) -> tuple[str, tuple[str, ...]]:
        """Return this master's entry and the entries of all masters, in the form of `tiflow.raft.storage.roster`."""
        if len(self.raft.peers) <= 1:
            (name,) = self.raft.names or (self.name,)
            return name, (name,)
        own = self.raft.peers[self.raft.addresses.index(self.advertise_addr)]
        return own, tuple(sorted(self.raft.peers))


def load_master(path: str | None, **overrides: Any) -> MasterConfig:
    """Read the settings of a master. `path` None means defaults only.

    `overrides` replace settings of the file unless they are None: name, addr, advertise_addr, http_addr, data_dir,
    peers, raft_port, finalize_after, metadata_url, log_level, log_file, insecure, ca_path, cert_path, key_path. A
    list may be given as a comma-separated string, or as a sequence of such strings.
    """
    if overrides.get("tokens"):
        overrides["tokens"] = [_parse_token_option(text) for text in overrides["tokens"]]
    config, where = load_settings(path, MasterConfig, overrides, _OVERRIDES)
    return check_master(config, where)


def check_master(config: MasterConfig, where: Where = str) -> MasterConfig:
    """Validate the settings, normalize addresses, and fill in defaults that depend on other settings."""
    config = _with_dashboard_url(config, where)
    _check_own_certificate(config, where)
    check_sso(config.sso, config.dashboard_url, where)
    if config.sso.issuer and config.security.insecure:
        raise InvalidArgument(
            f"{where('security.insecure')} = true: lets everyone in without a login; remove it, or remove [sso]"
        )
    addr, advertise_addr = check_addresses(config.addr, config.advertise_addr, where)
    http_addr = normal_address(config.http_addr, where("http-addr")) if config.http_addr else ""
    raft = replace(config.raft, peers=tuple(_normal_peer(peer, where) for peer in config.raft.peers))
    _check_peers(raft, advertise_addr, where)
    name = _own_name(config.name, raft, advertise_addr, where)
    addresses = {"addr": addr, "http-addr": http_addr}
    check_master_security(config.security, config.data_dir, addresses, raft.addresses, where)
    if config.results.store:  # masters do not open it, so they need no package for its protocol
        check_is_url(config.results.store, where("results.store"))
    if config.http.metrics_addr:
        normal_address(config.http.metrics_addr, where("http.metrics-addr"))
    for host in config.http.allowed_hosts:
        if not re.fullmatch(r"[\w.-]+", host):
            raise InvalidArgument(
                f"{where('http.allowed-hosts')} = {show(host)}: must be a host name, without scheme, port or wildcard"
            )
    if config.http_addr and http_addr == addr:
        raise InvalidArgument(f"{where('http-addr')} = {http_addr}: is also the address of addr; use another port")
    if not config.data_dir:
        raise InvalidArgument(f"{where('data-dir')} is empty; set the directory for this master's log")
    taken = [address_port(address) for address in (addr, http_addr) if address]
    if not 0 <= config.raft.port <= 65_535 or config.raft.port in taken:
        raise InvalidArgument(
            f"{where('raft.port')} = {config.raft.port}: must be between 0 (any free port) and 65535, and not the "
            "port of addr or http-addr"
        )
    _check_timings(config, where)
    parse_executor_groups(config.executor_groups, where)
    if "://" in config.backup.to:
        check_url(config.backup.to, where("backup.to"))
    return replace(config, name=name, addr=addr, advertise_addr=advertise_addr, http_addr=http_addr, raft=raft)


def metadata_warning(config: MasterConfig) -> str | None:
    """Return a warning if each master would keep its metadata in its own file, else None."""
    hosts = {parse_address(address, "raft.peers")[0] for address in config.raft.addresses}
    if len(hosts) <= 1 or not config.metadata.url.startswith("sqlite"):
        return None
    return (
        f"metadata.url is SQLite, but the masters are on {len(hosts)} hosts: each leader would write its own "
        "incomplete file; use a MySQL database, or remove the setting"
    )


def _with_dashboard_url(config: MasterConfig, where: Where) -> MasterConfig:
    """Check the URL, end it with a slash, and allow its host name."""
    url = config.dashboard_url
    if not url:
        return config
    if not _DASHBOARD_URL.fullmatch(url):
        raise InvalidArgument(
            f"{where('dashboard-url')} = {show(url)}: must be a URL such as https://tiflow.example.com:10250/, "
            "without a user, a query or a fragment"
        )
    config = replace(config, dashboard_url=f"{url.rstrip('/')}/")
    hosts = config.http.allowed_hosts
    if not _is_ip_address(config.dashboard_host) and config.dashboard_host not in hosts:
        hosts += (config.dashboard_host,)
    return replace(config, http=replace(config.http, allowed_hosts=hosts))


def _check_own_certificate(config: MasterConfig, where: Where) -> None:
    http = config.http
    if bool(http.cert_path) != bool(http.key_path):
        raise InvalidArgument(f"{where('http.cert-path')} and http.key-path belong together; set both, or neither")
    has_name = config.dashboard_url.startswith("https:") and not _is_ip_address(config.dashboard_host)
    if http.cert_path and not has_name:
        raise InvalidArgument(
            f"{where('dashboard-url')} = {show(config.dashboard_url)}: must begin with https:// and the host name "
            "in http.cert-path, because the master chooses its certificate by that name"
        )


def _is_ip_address(host: str) -> bool:
    return ":" in host or host.replace(".", "").isdecimal()


def _parse_token_option(text: str) -> dict[str, Any]:
    parts = text.split(":", 2)
    if len(parts) < 3:  # the error omits the value, which may be a token
        raise InvalidArgument("--tokens: must be NAME:ROLE:FILE, for example prometheus:metrics:/etc/metrics-token")
    role, _, projects = parts[1].partition("=")
    return {"name": parts[0], "role": role, "file": parts[2], "projects": projects.split(",") if projects else []}


def _check_name(name: str, key: str) -> str:
    # colons and brackets are allowed because the default name is the address
    if not re.fullmatch(r"[A-Za-z0-9\[][A-Za-z0-9._:\[\]-]{0,127}", name):
        raise InvalidArgument(
            f"{key} = {show(name)}: must be 1 to 128 letters, digits, '.', '_', ':' or '-', beginning with "
            "a letter or digit"
        )
    return name


def _normal_peer(peer: str, where: Where) -> str:
    name, has_name, address = peer.rpartition("=")
    address = normal_address(address, where("raft.peers"))
    if not has_name or name == address:
        return address
    return f"{_check_name(name, where('raft.peers'))}={address}"


def _own_name(name: str, raft: RaftSettings, advertise_addr: str, where: Where) -> str:
    names = dict(zip(raft.addresses, raft.names, strict=True))
    listed = names.get(advertise_addr, advertise_addr)
    if name and listed not in (name, advertise_addr):
        raise InvalidArgument(
            f"{where('name')} = {show(name)}: {where('raft.peers')} calls the master at {advertise_addr} {listed}; "
            "use the same name in both, or set none here"
        )
    return _check_name(name or listed, where("name"))


def _check_peers(raft: RaftSettings, advertise_addr: str, where: Where) -> None:
    peers = raft.peers
    if not peers:
        return
    key, listed = where("raft.peers"), ", ".join(peers)
    for values in (raft.addresses, raft.names):
        for position, value in enumerate(values):
            if value in values[:position]:
                raise InvalidArgument(f"{key} = {listed}: {value} is listed twice; list each master once")
    if advertise_addr not in raft.addresses:
        raise InvalidArgument(
            f"{key} = {listed}: does not contain this master's own advertise-addr {advertise_addr}; list the "
            "advertise-addr of every master, including this one"
        )
    if len(peers) % 2 == 0 or len(peers) > MASTERS_MAX:
        raise InvalidArgument(
            f"{key} = {listed}: must list 1, 3, 5 or 7 masters, got {len(peers)} (an even number tolerates no more "
            "failures than the odd number below it)"
        )


def _check_timings(config: MasterConfig, where: Where) -> None:
    """Raise InvalidArgument unless the election and lease durations are consistent with each other."""
    raft = config.raft
    if 3 * raft.heartbeat.ms > raft.election_timeout_min.ms:
        raise InvalidArgument(
            f"{where('raft.heartbeat')} = {raft.heartbeat}: must be at most a third of raft.election-timeout-min "
            f"= {raft.election_timeout_min}; otherwise one lost heartbeat deposes the leader"
        )
    if raft.election_timeout_min.ms >= raft.election_timeout_max.ms:
        raise InvalidArgument(
            f"{where('raft.election-timeout-min')} = {raft.election_timeout_min}: must be less than "
            f"raft.election-timeout-max = {raft.election_timeout_max}; otherwise all masters start an election "
            "at the same time"
        )
    if raft.leader_fallback.ms < 3 * raft.heartbeat.ms:
        raise InvalidArgument(
            f"{where('raft.leader-fallback')} = {raft.leader_fallback}: must be at least three times "
            f"raft.heartbeat = {raft.heartbeat}; otherwise one lost answer deposes the leader"
        )
    if 4 * config.keepalive_interval.ms > config.lease.ms:
        raise InvalidArgument(
            f"{where('keepalive-interval')} = {config.keepalive_interval}: must be at most a quarter of "
            f"keepalive-ttl = {config.lease}; otherwise a few lost messages end the executor's lease"
        )
    worst_election_ms = raft.election_timeout_max.ms + VOTE_RETRY_MS
    if config.lease.ms <= 2 * worst_election_ms:
        raise InvalidArgument(
            f"{where('keepalive-ttl')} = {config.lease}: must be more than "
            f"{show_duration(2 * worst_election_ms)}, which is twice the slowest election "
            f"(raft.election-timeout-max = {raft.election_timeout_max}, plus {VOTE_RETRY_MS}ms); otherwise "
            "an election restarts tasks; increase keepalive-ttl or decrease raft.election-timeout-max"
        )
