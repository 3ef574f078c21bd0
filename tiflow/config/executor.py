"""The settings of an executor."""

import os
import re
from pathlib import PurePath
from typing import Annotated, Any

from msgspec import Struct
from msgspec.structs import replace

from tiflow.base.addresses import is_loopback, normal_address, parse_address
from tiflow.base.shared_store import check_url
from tiflow.base.text import parse_pairs, show, split_commas
from tiflow.base.toml import Where
from tiflow.config.dedication import DedicatedConfig, parse_dedication
from tiflow.config.executor_groups import SLOTS_MAX
from tiflow.config.images import ImagesConfig, check_images
from tiflow.config.packages import PackagesConfig, check_packages
from tiflow.config.security import (
    OWN_TLS,
    ExecutorSecurity,
    SecretsConfig,
    check_executor_security,
)
from tiflow.config.settings import (
    SHARED_OVERRIDES,
    LogConfig,
    ResultsConfig,
    check_addresses,
    load_settings,
)
from tiflow.config.units import Duration, SettingRange, Size
from tiflow.errors import InvalidArgument
from tiflow.spec import rules
from tiflow.spec.model import DEVICE, DEVICE_VARIABLES
from tiflow.spec.parse import check_label, parse_labels, parse_resources
from tiflow.spec.rules import ID_CHARS, ID_WORDS
from tiflow.spec.validate import check_resources

DEVICES_MAX = 256  #: maximum number of GPUs per executor

#: environment variables that tasks always inherit from the executor: names or glob patterns
PASS_ENV = (
    "PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "LC_*", "TZ", "TMPDIR", "LD_LIBRARY_PATH", "PYTHON*",
    "VIRTUAL_ENV", "SSL_CERT_*", "TIFLOW_MASTER_ADDRS",
)  # fmt: skip
#: Landlock forbids the use of new files beside a hidden path, and the system creates files in these directories.
UNHIDEABLE = ("/dev", "/etc", "/proc", "/sys")
_OVERRIDES = SHARED_OVERRIDES | {
    "http_addr": "http-addr",
    "sandbox": "sandbox.level",
    "sandbox_user": "sandbox.user",
    "sandbox_hide": "sandbox.hide",
    "token_file": "security.token-file",
    "join": "join",
    "slots": "slots",
    "labels": "labels",
    "dedicated_projects": "dedicated.projects",
    "dedicated_label": "dedicated.label",
    "resources": "resources",
    "gpus": "gpus.devices",
}


class RetentionConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """Limits for the disk. Within them, logs and results are kept as long as their job."""

    #: maximum size of all logs; the oldest are deleted first, and earlier if the disk runs short
    logs_size: Annotated[Size, SettingRange("1MiB", "1024TiB")] = Size("10GiB")
    #: free disk space below which an executor accepts no new tasks
    disk_reserve: Annotated[Size, SettingRange("0B", "1TiB")] = Size("64MiB")


class LimitsConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """Resource limits of attempts."""

    #: where to create a cgroup (version 2) for each attempt: "auto": below the executor's own cgroup, if permitted;
    #: "off": only limits of single processes; or the path of a cgroup that the executor may use
    cgroup: str = "auto"
    #: maximum number of threads and processes per attempt; at most half of what the machine allows
    threads: Annotated[int, rules.Between(1, 1 << 30)] = 10_000
    #: maximum size of the files in the directory of an attempt; "": unlimited
    disk: Annotated[Size | None, SettingRange("1MiB", "1024TiB", off="")] = None


class SandboxConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """Restrictions of tasks on the executor's machine."""

    level: Annotated[str, rules.OneOf(("on", "off"))] = "on"
    require: bool = False  #: whether the executor refuses to start if the sandbox is incomplete
    user: str = ""  #: account of the project `default`; "": all projects run as the executor's user
    users: dict[str, str] = {}  #: accounts by project; other projects get a uid from the masters
    hide: tuple[str, ...] = ()  #: additional paths to hide from tasks


class GpusConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The GPUs that the executor hands out to tasks."""

    vendor: Annotated[str, rules.OneOf(("nvidia", "amd"))] = "nvidia"
    devices: str = "auto"  #: "auto": those that the executor can see; "none"; or numbers or UUIDs, such as "0,1"

    @property
    def named(self) -> tuple[str, ...] | None:
        """The configured devices, or None if they must be detected."""
        if self.devices == "auto":
            return None
        if self.devices == "none":
            return ()
        return tuple(name.strip() for name in self.devices.split(","))


class ExecutorConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    name: str = ""  #: name of this executor; "": the name in its token or certificate, or else `address_name`
    join: tuple[str, ...] = ()  #: host:port of one or more masters
    addr: str = "127.0.0.1:10241"
    advertise_addr: str = ""
    http_addr: str = ""  #: address of /metrics, /healthz and /readyz; "": no HTTP server
    data_dir: str = "./data/executor"
    #: number of tasks that run concurrently; 0: the number of cores
    slots: Annotated[int, rules.Between(0, SLOTS_MAX)] = 0
    #: time that running tasks have to finish after SIGTERM; then they are handed back
    drain_timeout: Annotated[Duration, SettingRange("0s", "366d")] = Duration("10s")
    #: the same time for tasks with `at_most_once`, which cannot be handed back; they get at least `drain_timeout`
    shutdown_timeout: Annotated[Duration, SettingRange("0s", "366d")] = Duration("9m")
    labels: dict[str, str] = {}
    resources: dict[str, Any] = {}  #: total resources for running tasks: cpu, memory, and any others
    #: maximum size of stdout and of stderr per attempt; only the newest output is kept
    log_size_max: Annotated[Size, SettingRange("64KiB", "1TiB")] = Size("64MiB")
    print_task_logs: bool = False  #: whether each line that a task prints is also written to stdout as JSON
    result_size_max: Annotated[Size, SettingRange("1KiB", "1TiB")] = Size("256MiB")  #: maximum size of one result
    pass_env: tuple[str, ...] = ()  #: the executor's variables that tasks inherit besides `PASS_ENV`; ["*"]: all
    env: dict[str, str] = {}  #: additional environment variables of tasks
    dedicated: DedicatedConfig = DedicatedConfig()
    packages: PackagesConfig = PackagesConfig()
    images: ImagesConfig = ImagesConfig()
    limits: LimitsConfig = LimitsConfig()
    sandbox: SandboxConfig = SandboxConfig()
    gpus: GpusConfig = GpusConfig()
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
    def joins(self) -> bool:
        """Whether the masters sign this executor's certificate. It needs one unless it only uses loopback
        addresses."""
        security = self.security
        if security.cert_path or security.key_path or security.insecure:
            return False
        if security.token_file or security.open_join or security.ca_path or security.cert_allowed_cn:
            return True
        if os.path.exists(f"{self.data_dir}/{OWN_TLS}/executor.pem"):
            return True
        addresses = filter(None, (self.addr, self.http_addr, *self.join))
        return not all(is_loopback(parse_address(address, "addr")[0]) for address in addresses)

    @property
    def capacity(self) -> dict[str, int]:
        """The `resources`, with cpu and gpu in thousandths, memory in bytes, and others in whole units."""
        return parse_resources(self.resources, "resources")


def load_executor(path: str | None, **overrides: Any) -> ExecutorConfig:
    """Read the settings of an executor; see `load_master`. Overrides: name, join, addr, advertise_addr, data_dir,
    slots, labels and resources (`k=v`), log_level, log_file, insecure, ca_path, cert_path, key_path,
    token_file, sandbox, sandbox_user, sandbox_hide, http_addr, gpus, dedicated_projects, dedicated_label."""
    if overrides.get("labels"):
        overrides["labels"] = parse_labels(split_commas(overrides["labels"]), "--labels")
    if overrides.get("resources"):
        overrides["resources"] = parse_pairs(split_commas(overrides["resources"]), "--resources", "gpu=2")
    config, where = load_settings(path, ExecutorConfig, overrides, _OVERRIDES)
    # An unset variable in a start script must not open the executor to all work.
    if overrides.get("dedicated_projects") and not config.dedicated.projects:
        raise InvalidArgument("--dedicated-projects is empty; name a project, or remove the option")
    if overrides.get("dedicated_label") == "":
        raise InvalidArgument("--dedicated-label is empty; name a label, or remove the option")
    return check_executor(config, where)


def check_executor(config: ExecutorConfig, where: Where = str) -> ExecutorConfig:
    """Validate the settings; see `check_master`."""
    addr, advertise_addr = check_addresses(config.addr, config.advertise_addr, where)
    join = tuple(dict.fromkeys(normal_address(master, where("join")) for master in config.join))
    if not join:
        raise InvalidArgument(
            'join is empty; specify at least one master with --join HOST:10240 or join = ["HOST:10240"] in the file'
        )
    if advertise_addr in join:
        raise InvalidArgument(
            f"{where('join')} = {advertise_addr}: is this executor's own address; use a master's address (usually "
            "port 10240)"
        )
    check_resources(parse_resources(config.resources, where("resources")), where("resources"))
    if not config.data_dir:
        raise InvalidArgument(f"{where('data-dir')} is empty; set the directory for this executor's results")
    if config.results.store:
        check_url(config.results.store, where("results.store"))
    config = replace(config, addr=addr, advertise_addr=advertise_addr, join=join)
    name = config.name or config.address_name
    if not re.fullmatch(ID_CHARS, name):
        raise InvalidArgument(f"{where('name')} = {show(name)}: must be {ID_WORDS}")
    for label, text in config.labels.items():
        check_label(label, text, where("labels"))
    parse_dedication(config.dedicated, config.labels, where)
    _check_tasks(config, where)
    _check_gpus(config, where)
    check_packages(config.packages, where)
    check_images(config.images, where)
    http_addr = normal_address(config.http_addr, where("http-addr")) if config.http_addr else ""
    check_executor_security(config.security, where)
    return replace(config, http_addr=http_addr)


def _check_sandbox(sandbox: SandboxConfig, where: Where) -> None:
    if sandbox.users and not sandbox.user:
        raise InvalidArgument(f"{where('sandbox.users')}: needs sandbox.user; set that to a separate account")
    for project in sandbox.users:
        rules.check_id(where("sandbox.users"), project)
    for path in sandbox.hide:
        if not os.path.isabs(path) or "\0" in path:
            raise InvalidArgument(f"{where('sandbox.hide')} = {show(path)}: must be an absolute path")
        if any(map(PurePath(path).is_relative_to, UNHIDEABLE)):
            raise InvalidArgument(
                f"{where('sandbox.hide')} = {show(path)}: nothing can be hidden in {', '.join(UNHIDEABLE)}; remove "
                "this entry, and protect the path with its permissions, or with systemd's InaccessiblePaths"
            )


def _check_gpus(config: ExecutorConfig, where: Where) -> None:
    amount, named = config.capacity.get("gpu", 0), config.gpus.named or ()
    if amount % DEVICE or amount > DEVICES_MAX * DEVICE:
        raise InvalidArgument(
            f"{where('resources')}.gpu = {amount / DEVICE:g}: must be a whole number of devices up to {DEVICES_MAX}"
        )
    are_names = all(re.fullmatch(r"0|[1-9][0-9]{0,3}|(GPU|MIG)-[\w/-]{1,80}", name) for name in named)
    if not are_names or len(set(named)) < len(named) or len(named) > DEVICES_MAX:
        raise InvalidArgument(
            f'{where("gpus.devices")} = {show(config.gpus.devices)}: must be "auto", "none", or the numbers or UUIDs '
            f'of at most {DEVICES_MAX} different devices, for example "0,1"'
        )
    for name in DEVICE_VARIABLES:
        if name in config.env:
            raise InvalidArgument(
                f"{where('env')}.{name}: is set for each task by the executor; list the devices in gpus.devices"
            )


def _check_tasks(config: ExecutorConfig, where: Where) -> None:
    if config.limits.cgroup not in ("auto", "off") and not config.limits.cgroup.startswith("/"):
        raise InvalidArgument(
            f'{where("limits.cgroup")} = {show(config.limits.cgroup)}: must be "auto", "off", or the path of a '
            'cgroup, for example "/sys/fs/cgroup/tiflow"'
        )
    _check_sandbox(config.sandbox, where)
    for name, value in config.env.items():
        if not name or "=" in name or "\0" in name + value:
            raise InvalidArgument(f"{where('env')}: {show(name)} cannot be an environment variable")
