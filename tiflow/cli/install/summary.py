"""What the installer prints at the end: where the dashboard is, and what the operator must still do."""

import os
from shlex import quote

from tiflow import __version__
from tiflow.base.addresses import address_host, address_port, format_address, is_loopback
from tiflow.cli.install import services, settings
from tiflow.cli.install.host import EXECUTOR_PORT, HTTP_PORT, MASTER, MASTER_PORT, RAFT_PORT, Host
from tiflow.cli.install.plan import EXECUTOR_ONLY, JOIN, MASTERS, REPLACE, UPGRADE, Plan, Request
from tiflow.config.master import MasterConfig
from tiflow.errors import redact

Section = tuple[str, list[str]]  #: a heading, and the lines below it


def summarize(plan: Plan, request: Request, host: Host) -> list[Section]:
    running = f"tiflow {__version__} is running: {', '.join(plan.services)}"
    trust = "The executor is not bound, so it is trusted with all projects."
    if projects := services.binding(host):
        trust = f"The executor is bound to {', '.join(projects)}, and gets nothing of other projects."
    if MASTER not in plan.services:
        return [(running, [trust, "`tiflow executor list` on a master shows this executor."])]
    config = settings.read_master(host)
    if request.restore:
        return [_after_restore(host), _copies(plan, config, host)]
    trouble = services.find_trouble(host)
    if plan.grows or (trouble and host.join_file.exists() and request.role == MASTERS):
        return [_other_masters(plan, config, host), _copies(plan, config, host)]
    if trouble:
        return [(running, [f"The cluster cannot run jobs yet: {trouble}"])]
    if request.role == UPGRADE:
        return [(running, []), _copies(plan, config, host)]
    if request.role == REPLACE:
        lines = [
            f"Give your applications and laptops these masters: {','.join(plan.masters)}",
            f"Delete this machine's copy of the keys in {request.keys or host.saved_keys}.",
        ]
        return [(running, lines), _firewall(plan)]
    sections = [(running, [trust] if request.role == EXECUTOR_ONLY else []), *_dashboard(config)]
    sections += [_laptop(plan, host), _copies(plan, config, host), _firewall(plan)]
    if request.role == JOIN and request.join_file.exists():
        sections.append(("Clean up", [f"rm {quote(str(request.join_file))}    # it contains the cluster's keys"]))
    return sections


def _sudo(host: Host) -> str:
    return "sudo " if host.operator.pw_uid else ""


def _dashboard(config: MasterConfig) -> list[Section]:
    if not config.http_addr:
        return []
    own, port = address_host(config.advertise_addr), address_port(config.http_addr)
    if is_loopback(address_host(config.http_addr)):
        place = f"https://{config.http_addr}/ through `ssh -L {port}:{config.http_addr} {own}`"
    else:
        place = f"https://{format_address(own, port)}/"
    return [("Dashboard", [place, "Log in with a token. Your browser will warn about the cluster's own CA."])]


def _laptop(plan: Plan, host: Host) -> Section:
    masters = quote(",".join(plan.masters))
    lines = [
        f"here:   {_sudo(host)}tiflow token create YOUR-NAME --role admin",
        f"there:  tiflow config set-context prod --master-addrs {masters} --token-stdin --use",
    ]
    return "Connect a laptop", lines


def _copies(plan: Plan, config: MasterConfig, host: Host) -> Section:
    to = config.backup.to
    if "://" in to or os.path.ismount(to):
        lines = [f"This master writes the backups to {redact(to)}."]
    else:
        place = "this machine" if len(plan.masters) == 1 else "the masters"
        lines = [
            f"They stay in {to}. If you lose {place}, you lose the backups too." if to else "No backups are written.",
            f"To send them elsewhere, run on {place}: {_sudo(host)}./install.sh --backup-to s3://BUCKET/tiflow",
        ]
    if host.saved_keys.exists():
        lines.append(f"Copy {host.saved_keys} off this machine, apart from the backups. A restore needs these keys.")
    return "Backups", lines


def _after_restore(host: Host) -> Section:
    lines = [
        "No executor was started. Stop all old masters and executors, and repeat your latest revocations.",
        'Check the failed jobs as "Restore a backup" in the runbooks describes. Then run one of these commands:',
        "",
        f"  {_sudo(host)}./install.sh --single",
        f"  {_sudo(host)}./install.sh --masters A,B,C",
    ]
    return "The cluster is restored", lines


def _firewall(plan: Plan) -> Section:
    ports = [MASTER_PORT, EXECUTOR_PORT, HTTP_PORT]
    if len(plan.masters) > 1:
        ports.insert(2, RAFT_PORT)
    return "Firewall", [f"Keep the ports {', '.join(map(str, ports[:-1]))} and {ports[-1]} off the internet."]


def _other_masters(plan: Plan, config: MasterConfig, host: Host) -> Section:
    others = [address_host(one) for one in plan.masters if one != config.advertise_addr]
    lines = [
        "The cluster is down until most of its masters run.",
        f"Copy {host.join_file} to {' and '.join(others)}, and run there:",
        "",
        f"  {_sudo(host)}./install.sh --join {host.join_file.name}",
        "",
        "In a checkout, the script is deployments/engine/install.sh.",
        f"Then delete the file, which contains the cluster's keys, and the old data in {host.master_data}.old.",
    ]
    return "Next, add the other masters", lines
