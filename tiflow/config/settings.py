"""Settings from a TOML file, overridden by the command line. Errors name the key, its value and the remedy."""

import contextlib
import re
import stat
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from tiflow.config.executor_groups import SLOTS_MAX, parse_executor_groups
from tiflow.config.security import (
    AuditConfig,
    ExecutorSecurity,
    MasterSecurity,
    SecretsConfig,
    check_executor_security,
    check_master_security,
)
from tiflow.config.timings import check_timings
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.shared_store import check_is_url, check_url
from tiflow.spec.model import ATTEMPTS_MAX, TYPE_CHARS_MAX, RetryPolicy
from tiflow.spec.parse import check_label, parse_labels, parse_resources
from tiflow.spec.rules import ID_CHARS, ID_WORDS
from tiflow.spec.validate import check_resources
from tiflow.toml import Where, check_keys, read_toml, type_error
from tiflow.values import (
    format_address,
    is_wildcard,
    normal_address,
    parse_address,
    parse_bytes,
    parse_duration_ms,
    parse_pairs,
    show,
    show_bytes,
    split_commas,
)


class LogConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    level: str = "info"  #: debug, info, warning, error
    file: str = ""  #: log file; "": stderr
    file_bytes_max: int = 100 << 20  #: size at which the file is rotated; 0: never
    file_backups: int = 4  #: number of rotated files that are kept


class RaftSettings(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    #: host:port of all masters, including this one; empty: a single master
    peers: tuple[str, ...] = ()
    port: int = 0  #: port for the log connections of the other masters; 0: any free port
    heartbeat: str = "100ms"
    election_timeout_min: str = "500ms"
    election_timeout_max: str = "1s"
    leader_fallback: str = "1s"
    snapshot_entries: int = 50_000
    #: free disk space below which this master accepts no new work and transfers the leadership
    disk_reserve_bytes: int = 64 << 20
    finalize_after: str = "24h"  #: time after which an upgrade of all masters is final, or "never"

    @property
    def finalize_after_ms(self) -> int | None:
        return _finalize_after_ms(self.finalize_after, "raft.finalize-after")

    @property
    def heartbeat_ms(self) -> int:
        return parse_duration_ms(self.heartbeat, "raft.heartbeat")

    @property
    def election_timeout_min_ms(self) -> int:
        return parse_duration_ms(self.election_timeout_min, "raft.election-timeout-min")

    @property
    def election_timeout_max_ms(self) -> int:
        return parse_duration_ms(self.election_timeout_max, "raft.election-timeout-max")

    @property
    def leader_fallback_ms(self) -> int:
        return parse_duration_ms(self.leader_fallback, "raft.leader-fallback")


class ResultsConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    #: fsspec URL of a store for results above 256 bytes, one per cluster; "": the executor keeps them
    store: str = ""


class MetadataConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    url: str = ""  #: SQLAlchemy URL; "": the masters store archived jobs and checkpoints
    retention: str = "5m"  #: how long finished jobs stay in memory; after that, they are archived
    #: what masters without data do if the database has unfinished jobs of another cluster: refuse, restore
    on_lost_data: str = "refuse"

    @property
    def retention_ms(self) -> int:
        return parse_duration_ms(self.retention, "metadata.retention", 0, RETENTION_MS_MAX)


class BackupConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    to: str = ""  #: directory or URL of fsspec; "": no scheduled backups
    every: str = "1h"
    keep: int = 48  #: number of backups; older ones are deleted

    @property
    def every_ms(self) -> int:
        return parse_duration_ms(self.every, "backup.every", 1_000, RETENTION_MS_MAX)


class TracesConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    endpoint: str = ""  #: URL of a receiver of OTLP over HTTP; "": no traces
    share: float = 0.01  #: part of the attempts that is traced


class BackoffConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The default retry policy of tasks."""

    initial_interval: str = "1s"  #: pause between the first failure and the second attempt
    multiplier: float = 1.2  #: factor by which each further pause grows
    max_interval: str = "5m"  #: maximum pause
    max_try_time: int = 3  #: maximum number of attempts of a task, including the first
    reset_interval: str = "0s"  #: an attempt that ran at least this long before it failed resets the count; 0s: never

    def policy(self) -> RetryPolicy:
        return RetryPolicy(
            attempts=self.max_try_time,
            backoff_s=parse_duration_ms(self.initial_interval, "job-backoff.initial-interval", 0) / 1_000,
            backoff_multiplier=self.multiplier,
            backoff_max_s=parse_duration_ms(self.max_interval, "job-backoff.max-interval", 0) / 1_000,
            backoff_reset_s=parse_duration_ms(self.reset_interval, "job-backoff.reset-interval", 0, YEAR_MS) / 1_000,
        )


class HttpConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    #: host names by which clients may call the REST API, besides localhost and those of the masters
    allowed_hosts: tuple[str, ...] = ()
    metrics_addr: str = ""  #: a second address, with only health and metrics; "": none
    cluster_name: str = ""  #: shown on each page of the dashboard


class MasterConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    name: str = ""  #: name of this master; "": the advertise address
    addr: str = "127.0.0.1:10240"
    advertise_addr: str = ""  #: address at which others reach this master; "": addr
    http_addr: str = "127.0.0.1:10250"  #: address of the HTTP server; "": no HTTP server
    data_dir: str = "./data/master"
    keepalive_ttl: str = "5s"
    keepalive_interval: str = "500ms"
    keepalive_stretch_max: str = "6s"
    raft: RaftSettings = RaftSettings()
    http: HttpConfig = HttpConfig()
    job_backoff: BackoffConfig = BackoffConfig()
    metadata: MetadataConfig = MetadataConfig()
    backup: BackupConfig = BackupConfig()
    traces: TracesConfig = TracesConfig()
    results: ResultsConfig = ResultsConfig()
    executor_groups: dict[str, Any] = {}  #: see `parse_executor_groups`
    security: MasterSecurity = MasterSecurity()
    audit: AuditConfig = AuditConfig()
    log: LogConfig = LogConfig()

    @property
    def keepalive_ttl_ms(self) -> int:
        return parse_duration_ms(self.keepalive_ttl, "keepalive-ttl")

    @property
    def keepalive_interval_ms(self) -> int:
        return parse_duration_ms(self.keepalive_interval, "keepalive-interval")

    @property
    def keepalive_stretch_max_ms(self) -> int:
        return parse_duration_ms(self.keepalive_stretch_max, "keepalive-stretch-max", 0)


class WorkerConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The worker processes that run `python` tasks, one per slot."""

    preload: tuple[str, ...] = ()  #: modules that each worker process imports before its first task
    tasks_max: int = 100_000  #: tasks after which a worker process is recycled; 0: unlimited
    growth_max: str = "512MiB"  #: growth of the resident memory after which a worker process is recycled

    @property
    def growth_bytes_max(self) -> int:
        return parse_bytes(self.growth_max, "worker.growth-max")


class RetentionConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """How long logs are kept. Results are kept until their job is deleted."""

    logs_age: str = "168h"  #: maximum age of the newest output of a job
    logs_size: str = "10GiB"  #: maximum size of all logs; those of the jobs with the oldest output are deleted first
    disk_reserve: str = "64MiB"  #: free disk space below which an executor accepts no new tasks

    @property
    def logs_age_s(self) -> float:
        return parse_duration_ms(self.logs_age, "retention.logs-age", 1_000, YEAR_MS) / 1_000

    @property
    def logs_bytes_max(self) -> int:
        return parse_bytes(self.logs_size, "retention.logs-size", 1 << 20)

    @property
    def disk_reserve_bytes(self) -> int:
        return parse_bytes(self.disk_reserve, "retention.disk-reserve", 0, 1 << 40)


class LimitsConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """Resource limits of attempts."""

    #: where to create a cgroup (version 2) for each attempt: "auto": below the executor's own cgroup, if permitted;
    #: "off": only limits of single processes; or the path of a cgroup that the executor may use
    cgroup: str = "auto"
    #: maximum number of threads and processes per attempt; at most half of what the machine allows
    threads: int = 10_000
    disk: str = ""  #: maximum size of the files in the directory of an attempt; "": unlimited

    @property
    def disk_bytes(self) -> int:
        return parse_bytes(self.disk, "limits.disk", 1 << 20) if self.disk else 0


#: environment variables that tasks inherit from the executor: names or glob patterns
PASS_ENV = (
    "PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "LC_*", "TZ", "TMPDIR", "LD_LIBRARY_PATH", "PYTHON*",
    "VIRTUAL_ENV", "SSL_CERT_*", "TIFLOW_MASTER_ADDRS",
)  # fmt: skip


SANDBOX_LEVELS = ("basic", "off")


class SandboxConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """Restrictions of tasks on the executor's machine."""

    #: basic: tasks can only signal their own processes, if the kernel supports this; off: no restrictions
    level: str = "basic"
    user: str = ""  #: name of the user that runs tasks; "": the user of the executor


class ExecutorConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    name: str = ""  #: name of this executor; "": that in its token or certificate, or else `address_name`
    join: tuple[str, ...] = ()  #: host:port of one or more masters
    addr: str = "127.0.0.1:10241"
    advertise_addr: str = ""
    http_addr: str = ""  #: address of /metrics, /healthz and /readyz; "": no HTTP server
    data_dir: str = "./data/executor"
    slots: int = 0  #: number of tasks that run concurrently; 0: the number of cores
    drain_timeout: str = "10s"  #: time that running tasks have to finish after SIGTERM; then they are handed back
    labels: dict[str, str] = {}
    resources: dict[str, Any] = {}  #: total resources for running tasks: cpu, memory, and any others
    log_bytes_max: int = 64 << 20  #: maximum size of stdout and of stderr per attempt; only the newest output is kept
    result_bytes_max: int = 256 << 20  #: maximum size of one result
    pass_env: tuple[str, ...] = PASS_ENV  #: environment variables that tasks inherit from the executor; ["*"]: all
    env: dict[str, str] = {}  #: additional environment variables of tasks
    job_types: dict[str, str] = {}  #: job types in addition to the installed ones: name = "module:Class"
    worker: WorkerConfig = WorkerConfig()
    limits: LimitsConfig = LimitsConfig()
    sandbox: SandboxConfig = SandboxConfig()
    retention: RetentionConfig = RetentionConfig()
    results: ResultsConfig = ResultsConfig()
    security: ExecutorSecurity = ExecutorSecurity()
    secrets: SecretsConfig = SecretsConfig()
    log: LogConfig = LogConfig()

    @property
    def address_name(self) -> str:
        """The advertise address with a dash instead of the colon."""
        return re.sub(r"[:\[\]]+", "-", self.advertise_addr or self.addr).strip("-")

    @property
    def drain_timeout_s(self) -> float:
        return parse_duration_ms(self.drain_timeout, "drain-timeout", 0, YEAR_MS) / 1_000

    @property
    def capacity(self) -> dict[str, int]:
        """The `resources`, with cpu in thousandths of a core, memory in bytes, and others in whole units."""
        return parse_resources(self.resources, "resources")


# ---- loading


def load_master(path: str | None, **overrides: Any) -> MasterConfig:
    """Read the settings of a master. `path` None means defaults only.

    `overrides` replace settings of the file unless they are None: name, addr, advertise_addr, http_addr, data_dir,
    peers, raft_port, finalize_after, metadata_url, log_level, log_file, insecure, ca_path, cert_path, key_path. A
    list may be given as a comma-separated string, or as a sequence of such strings.
    """
    if overrides.get("tokens"):
        overrides["tokens"] = [_parse_token_option(text) for text in overrides["tokens"]]
    config, where = _load(path, MasterConfig, overrides, _MASTER_OVERRIDES)
    return check_master(config, where)


def load_executor(path: str | None, **overrides: Any) -> ExecutorConfig:
    """Read the settings of an executor; see `load_master`. Overrides: name, join, addr, advertise_addr, data_dir,
    slots, labels, resources and job_types (`k=v`), log_level, log_file, insecure, ca_path, cert_path, key_path,
    token_file, sandbox_user, http_addr."""
    if overrides.get("labels"):
        overrides["labels"] = parse_labels(split_commas(overrides["labels"]), "--labels")
    if overrides.get("resources"):
        overrides["resources"] = parse_pairs(split_commas(overrides["resources"]), "--resources", "gpu=2")
    if overrides.get("job_types"):
        pairs = split_commas(overrides["job_types"])
        overrides["job_types"] = parse_pairs(pairs, "--job-types", "primes=primes:Primes")
    config, where = _load(path, ExecutorConfig, overrides, _EXECUTOR_OVERRIDES)
    return check_executor(config, where)


def check_master(config: MasterConfig, where: Where = str) -> MasterConfig:
    """Validate the settings, normalize addresses, and fill in defaults that depend on other settings."""
    addr, advertise_addr = _addresses(config.addr, config.advertise_addr, where)
    http_addr = normal_address(config.http_addr, where("http-addr")) if config.http_addr else ""
    name = _check_name(config.name or advertise_addr, where)
    peers = tuple(normal_address(peer, where("raft.peers")) for peer in config.raft.peers)
    _check_peers(peers, advertise_addr, where)
    check_master_security(config.security, {"addr": addr, "http-addr": http_addr}, peers, where)
    _check_log(config.log, where)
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
    if not 100 <= config.raft.snapshot_entries <= 10_000_000:
        raise InvalidArgument(
            f"{where('raft.snapshot-entries')} = {config.raft.snapshot_entries}: must be between 100 and 10000000"
        )
    taken = [int(address.rpartition(":")[2]) for address in (addr, http_addr) if address]
    if not 0 <= config.raft.port <= 65_535 or config.raft.port in taken:
        raise InvalidArgument(
            f"{where('raft.port')} = {config.raft.port}: must be between 0 (any free port) and 65535, and not the "
            "port of addr or http-addr"
        )
    if not 0 <= config.raft.disk_reserve_bytes <= DISK_RESERVE_BYTES_MAX:
        raise InvalidArgument(
            f"{where('raft.disk-reserve-bytes')} = {config.raft.disk_reserve_bytes}: "
            f"must be between 0 and {DISK_RESERVE_BYTES_MAX}"
        )
    checked = replace(
        config,
        name=name,
        addr=addr,
        advertise_addr=advertise_addr,
        http_addr=http_addr,
        raft=replace(config.raft, peers=peers),
    )
    check_timings(checked, where)
    _finalize_after_ms(config.raft.finalize_after, where("raft.finalize-after"))
    _check_backoff(config.job_backoff, where)
    parse_executor_groups(config.executor_groups, where)
    parse_duration_ms(config.metadata.retention, where("metadata.retention"), 0, RETENTION_MS_MAX)
    parse_duration_ms(config.backup.every, where("backup.every"), 1_000, RETENTION_MS_MAX)
    if not 0 < config.traces.share <= 1:
        raise InvalidArgument(f"{where('traces.share')} = {config.traces.share:g}: must be above 0 and at most 1")
    if (url := config.traces.endpoint) and not re.fullmatch(r"https?://[^/\s]\S*", url):
        raise InvalidArgument(
            f"{where('traces.endpoint')} = {show(url)}: must be a URL, for example http://collector:4318"
        )
    if config.backup.keep < 1:
        raise InvalidArgument(f"{where('backup.keep')} = {config.backup.keep}: must be at least 1")
    if "://" in config.backup.to:
        check_url(config.backup.to, where("backup.to"))
    if (choice := config.metadata.on_lost_data) not in ("refuse", "restore"):
        raise InvalidArgument(f"{where('metadata.on-lost-data')} = {show(choice)}: must be one of refuse, restore")
    return checked


def _finalize_after_ms(text: str, key: str) -> int | None:
    try:
        return None if text == "never" else parse_duration_ms(text, key, 0, RETENTION_MS_MAX)
    except InvalidArgument as error:
        raise InvalidArgument(f'{error}, or "never"') from None


def check_executor(config: ExecutorConfig, where: Where = str) -> ExecutorConfig:
    """Validate the settings; see `check_master`."""
    addr, advertise_addr = _addresses(config.addr, config.advertise_addr, where)
    join = tuple(dict.fromkeys(normal_address(master, where("join")) for master in config.join))
    if not join:
        raise InvalidArgument(
            'join is empty; name at least one master, with --join HOST:10240 or join = ["HOST:10240"] in the file'
        )
    if advertise_addr in join:
        raise InvalidArgument(
            f"{where('join')} = {advertise_addr}: is this executor's own address; use that of a master (usually port "
            "10240)"
        )
    if not 0 <= config.slots <= SLOTS_MAX:
        raise InvalidArgument(
            f"{where('slots')} = {config.slots}: must be between 0 (the number of cores) and {SLOTS_MAX}"
        )
    check_resources(parse_resources(config.resources, where("resources")), where("resources"))
    for key, value, least in (
        ("log-bytes-max", config.log_bytes_max, 64 << 10),
        ("result-bytes-max", config.result_bytes_max, 1 << 10),
    ):
        if not least <= value <= 1 << 40:
            raise InvalidArgument(
                f"{where(key)} = {value}: must be between {least} ({show_bytes(least)}) and {1 << 40} (1 TiB)"
            )
    if not config.data_dir:
        raise InvalidArgument(f"{where('data-dir')} is empty; set the directory for this executor's results")
    if config.results.store:
        check_url(config.results.store, where("results.store"))
    config = replace(config, addr=addr, advertise_addr=advertise_addr, join=join)
    if not re.fullmatch(ID_CHARS, name := config.name or config.address_name):
        raise InvalidArgument(f"{where('name')} = {show(name)}: must be {ID_WORDS}")
    for label, text in config.labels.items():
        check_label(label, text, where("labels"))
    _check_tasks(config, where)
    http_addr = normal_address(config.http_addr, where("http-addr")) if config.http_addr else ""
    check_executor_security(config.security, config.data_dir, {"addr": addr, "http-addr": http_addr}, join, where)
    _check_log(config.log, where)
    return replace(config, http_addr=http_addr)


def _check_tasks(config: ExecutorConfig, where: Where) -> None:
    worker, retention = config.worker, config.retention
    for module in worker.preload:
        if not all(part.isidentifier() for part in module.split(".")):
            raise InvalidArgument(
                f'{where("worker.preload")} = {show(module)}: must be the name of a module, for example "json"'
            )
    if worker.tasks_max < 0:
        raise InvalidArgument(f"{where('worker.tasks-max')} = {worker.tasks_max}: must be 0 (unlimited) or more")
    if config.limits.cgroup not in ("auto", "off") and not config.limits.cgroup.startswith("/"):
        raise InvalidArgument(
            f'{where("limits.cgroup")} = {show(config.limits.cgroup)}: must be "auto", "off", or the path of a '
            'cgroup, for example "/sys/fs/cgroup/tiflow"'
        )
    if config.limits.threads < 1:
        raise InvalidArgument(f"{where('limits.threads')} = {config.limits.threads}: must be at least 1")
    if config.sandbox.level not in SANDBOX_LEVELS:
        raise InvalidArgument(
            f"{where('sandbox.level')} = {show(config.sandbox.level)}: must be one of {', '.join(SANDBOX_LEVELS)}"
        )
    if config.limits.disk:
        parse_bytes(config.limits.disk, where("limits.disk"), 1 << 20)
    for name, entry in config.job_types.items():
        if not re.fullmatch(ID_CHARS, name) or len(name) > TYPE_CHARS_MAX:
            raise InvalidArgument(
                f"{where('job-types')}: {show(name)}: must be 1 to {TYPE_CHARS_MAX} letters, digits, '.', '_' or "
                "'-', beginning with a letter or digit"
            )
        if not re.fullmatch(r"\w+(\.\w+)*:\w+", entry):
            raise InvalidArgument(
                f'{where("job-types")}.{name} = {show(entry)}: must be MODULE:CLASS, for example "ourjobs.tail:Tail"'
            )
    parse_duration_ms(config.drain_timeout, where("drain-timeout"), 0, YEAR_MS)
    parse_bytes(worker.growth_max, where("worker.growth-max"), 1 << 20)
    parse_duration_ms(retention.logs_age, where("retention.logs-age"), 1_000, YEAR_MS)
    parse_bytes(retention.logs_size, where("retention.logs-size"), 1 << 20)
    parse_bytes(retention.disk_reserve, where("retention.disk-reserve"), 0, 1 << 40)
    for name, value in config.env.items():
        if not name or "=" in name or "\0" in name + value:
            raise InvalidArgument(f"{where('env')}: {show(name)} cannot be an environment variable")


def metadata_warning(config: MasterConfig) -> str | None:
    """Return a warning if each master would keep its metadata in its own file, else None."""
    peers = config.raft.peers
    hosts = {parse_address(peer, "raft.peers")[0] for peer in peers}
    if len(hosts) <= 1 or not config.metadata.url.startswith("sqlite"):
        return None
    return (
        f"metadata.url is SQLite, but the masters are on {len(hosts)} hosts: jobs lose their history and their "
        "checkpoints if the leader changes; run `tiflow metadata move --to masters`, and remove the setting"
    )


def prepare_data_dir(path: str, key: str = "data-dir", *, private: bool = True) -> Path:
    """Create the directory and check that it is writable. `private`: remove the access of other users. Raises
    FailedPrecondition."""
    directory = Path(path)
    try:
        directory.mkdir(0o700, parents=True, exist_ok=True)
        mode = directory.stat().st_mode
        if private and not mode & stat.S_ISVTX:  # a directory like /tmp is meant to be shared
            with contextlib.suppress(PermissionError):  # a volume of Kubernetes belongs to root
                directory.chmod(mode & 0o700)
        with tempfile.TemporaryFile(dir=directory):
            pass
    except OSError as error:
        raise FailedPrecondition(
            f"{key} = {path}: cannot be written ({error.strerror}); make it writable, or use another directory"
        ) from None
    return directory


# ---- helpers

DISK_RESERVE_BYTES_MAX = 1 << 40
YEAR_MS = 366 * 86_400_000
RETENTION_MS_MAX = 3_650 * 86_400_000
MASTERS_MAX = 7
LOG_LEVELS = ("debug", "info", "warning", "error")

_SHARED_OVERRIDES = {
    "name": "name",
    "addr": "addr",
    "advertise_addr": "advertise-addr",
    "data_dir": "data-dir",
    "log_level": "log.level",
    "log_file": "log.file",
    "insecure": "security.insecure",
    "ca_path": "security.ca-path",
    "cert_path": "security.cert-path",
    "key_path": "security.key-path",
}
_MASTER_OVERRIDES = _SHARED_OVERRIDES | {
    "http_addr": "http-addr",
    "ca_key_path": "security.ca-key-path",
    "tokens": "security.tokens",
    "peers": "raft.peers",
    "raft_port": "raft.port",
    "finalize_after": "raft.finalize-after",
    "metadata_url": "metadata.url",
}
_EXECUTOR_OVERRIDES = _SHARED_OVERRIDES | {
    "http_addr": "http-addr",
    "sandbox_user": "sandbox.user",
    "token_file": "security.token-file",
    "join": "join",
    "slots": "slots",
    "labels": "labels",
    "resources": "resources",
    "job_types": "job-types",
}
_LISTS = ("join", "raft.peers")

Config = TypeVar("Config", MasterConfig, ExecutorConfig)


def _load(
    path: str | None, kind: type[Config], overrides: Mapping[str, Any], keys: Mapping[str, str]
) -> tuple[Config, Where]:
    tree = read_toml(path, "--config") if path else {}
    if path:
        check_keys(tree, kind, path)
    given: dict[str, str] = {}
    for name, value in overrides.items():
        key = keys[name]  # an unknown name is a bug of the caller
        if value is None or value in ((), []):
            continue
        given[key] = f"--{name.replace('_', '-')}"
        *tables, leaf = key.split(".")
        table: Any = tree
        for part in tables:
            table = table.setdefault(part, {})
        if isinstance(table, dict):  # otherwise `convert` reports the error below
            table[leaf] = list(split_commas(value)) if key in _LISTS else value

    def where(key: str) -> str:
        return given.get(key) or (f"{path}: {key}" if path else key)

    try:
        return msgspec.convert(tree, kind), where
    except msgspec.ValidationError as error:
        raise type_error(error, tree, where) from None


def _parse_token_option(text: str) -> dict[str, str]:
    parts = text.split(":", 2)
    if len(parts) < 3:  # without the text, which may be a token
        raise InvalidArgument("--tokens: must be NAME:ROLE:FILE, for example prometheus:metrics:/etc/metrics-token")
    return dict(zip(("name", "role", "file"), parts, strict=True))


def _addresses(addr: str, advertise_addr: str, where: Where) -> tuple[str, str]:
    host, port = parse_address(addr, where("addr"))
    if not advertise_addr:
        if is_wildcard(host):
            raise InvalidArgument(
                f"{where('addr')} = {addr}: others cannot connect to this address; set --advertise-addr HOST:{port} "
                "(or advertise-addr in the file)"
            )
        return format_address(host, port), format_address(host, port)
    shown_host, shown_port = parse_address(advertise_addr, where("advertise-addr"))
    if is_wildcard(shown_host):
        raise InvalidArgument(
            f"{where('advertise-addr')} = {advertise_addr}: others cannot connect to this address; use the IP "
            "address or host name at which they reach this machine"
        )
    return format_address(host, port), format_address(shown_host, shown_port)


def _check_name(name: str, where: Where) -> str:
    # colons and brackets are allowed because the default name is the address
    if not re.fullmatch(r"[A-Za-z0-9\[][A-Za-z0-9._:\[\]-]{0,127}", name):
        raise InvalidArgument(
            f"{where('name')} = {show(name)}: must be 1 to 128 letters, digits, '.', '_', ':' or '-', beginning with "
            "a letter or digit"
        )
    return name


def _check_peers(peers: tuple[str, ...], advertise_addr: str, where: Where) -> None:
    if not peers:
        return
    key, listed = where("raft.peers"), ", ".join(peers)
    for position, peer in enumerate(peers):
        if peer in peers[:position]:
            raise InvalidArgument(f"{key} = {listed}: {peer} is listed twice; list each master once")
    if advertise_addr not in peers:
        raise InvalidArgument(
            f"{key} = {listed}: does not contain this master's own advertise-addr {advertise_addr}; list the "
            "advertise-addr of every master, including this one"
        )
    if len(peers) % 2 == 0 or len(peers) > MASTERS_MAX:
        raise InvalidArgument(
            f"{key} = {listed}: must list 1, 3, 5 or 7 masters, got {len(peers)} (an even number tolerates no more "
            "failures than one master less)"
        )


def _check_log(log: LogConfig, where: Where) -> None:
    if log.level not in LOG_LEVELS:
        raise InvalidArgument(f"{where('log.level')} = {show(log.level)}: must be one of {', '.join(LOG_LEVELS)}")
    if log.file_bytes_max and log.file_bytes_max < 1 << 20:
        raise InvalidArgument(
            f"{where('log.file-bytes-max')} = {log.file_bytes_max}: must be at least {1 << 20}, or 0 (no rotation)"
        )
    if not 1 <= log.file_backups <= 100:
        raise InvalidArgument(f"{where('log.file-backups')} = {log.file_backups}: must be between 1 and 100")


def _check_backoff(backoff: BackoffConfig, where: Where) -> None:
    for key, text, most_ms in (
        ("initial-interval", backoff.initial_interval, 3_600_000),
        ("max-interval", backoff.max_interval, 86_400_000),
        ("reset-interval", backoff.reset_interval, 30 * 86_400_000),
    ):
        parse_duration_ms(text, where(f"job-backoff.{key}"), 0, most_ms)
    if not 1 <= backoff.multiplier <= 10:
        raise InvalidArgument(f"{where('job-backoff.multiplier')} = {backoff.multiplier}: must be between 1 and 10")
    if not 1 <= backoff.max_try_time <= ATTEMPTS_MAX:
        raise InvalidArgument(
            f"{where('job-backoff.max-try-time')} = {backoff.max_try_time}: must be between 1 and {ATTEMPTS_MAX}"
        )
