"""`tiflow doctor`: checks the cluster, its machines and this client."""

import shutil
import sys
import textwrap
from collections import Counter

import click

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.options import given
from tiflow.cli.common.output import byte_printer, echo, is_live, is_wide, note, plural, print_data
from tiflow.cli.common.paths import OutputPath
from tiflow.errors import TiflowError
from tiflow.views.diagnosis import Diagnosis, Finding

WIDTH = 100
WHERE_CHARS_MAX = 16
NAMES_MAX, MISSING_MAX = 8, 5


@command(reads=True)
@click.option(
    "--bundle",
    type=OutputPath(dir_okay=False, allow_dash=True),
    help="Also write a .tar.gz archive for a bug report. With -, write only the archive, to stdout.",
)
@click.option("--data-dir", metavar="DIR", help="Also check this machine, and the disk that holds DIR.")
def doctor(bundle: str | None, data_dir: str | None) -> int:
    """Check the masters, the executors and this client, and suggest fixes.

    The checks cover quorum, peers, ports, clocks, disks, fsync times, certificates, versions, the metadata database,
    cgroups and open files. They work without a leader. If no master answers, this machine is checked instead. The
    exit code is 1 if a check fails.

    A bundle contains the findings, the state of the cluster and recent jobs. If you have the admin role, it also
    contains settings and logs. Job specs and job errors are left out. Secrets are only masked by pattern, so review
    the bundle before you share it.

    \b
    Examples:
      tiflow doctor
      tiflow doctor --bundle report.tar.gz
      tiflow doctor --data-dir /var/lib/tiflow
    """
    if bundle == "-":
        found = _print_bundle(data_dir or "")
    else:
        found = _diagnose(data_dir or "", bundle or "")
        if not print_data(
            found, dict.fromkeys(one.check for one in found.findings if one.status in ("fail", "warn"))
        ):
            _show(found.findings)
    if bundle:
        written = "the bundle" if bundle == "-" else bundle
        note(f"wrote {written}; read it before you share it")
        for line in found.missing[:MISSING_MAX]:
            note(f"it lacks {line}")
        if len(found.missing) > MISSING_MAX:
            note("see missing.txt in the bundle for the full list")
    return 0 if found.healthy else 1


def _diagnose(data_dir: str, bundle: str) -> Diagnosis:
    try:
        client = connect()
    except TiflowError as error:
        from tiflow.client.doctor import diagnose

        return diagnose(str(error), data_dir, bundle)
    return client.admin.diagnose(data_dir=data_dir, bundle=bundle)


def _print_bundle(data_dir: str) -> Diagnosis:
    from tempfile import TemporaryDirectory

    if sys.stdout.isatty() or given().watch or given().format != "table":
        raise click.UsageError("--bundle - writes an archive to stdout; redirect it, and use neither -o nor --watch")
    with TemporaryDirectory(prefix="tiflow-doctor-") as directory:
        path = f"{directory}/bundle"
        found = _diagnose(data_dir, path)
        with open(path, "rb") as file:
            byte_printer(sys.stdout)(file.read())
    return found


def _show(findings: tuple[Finding, ...]) -> None:
    places = [_where(one) for one in findings]
    where_chars = max(map(len, places))
    line_chars = min(WIDTH, shutil.get_terminal_size().columns) if is_live() else WIDTH

    def line(status: str, check: str, where: str, texts: list[str], *, bold: bool) -> None:
        start = f"{status:<7}  {check:<11}  {where:<{where_chars}}  "
        width = 10_000 if is_wide() else max(20, line_chars - len(start))
        for text in texts:
            for part in textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False):
                echo(start + part, bold=bold)
                start = " " * len(start)
            bold = False

    if not given().no_headers:
        line("STATUS", "CHECK", "WHERE", ["FINDING"], bold=True)
    for one, where in zip(findings, places, strict=True):
        is_trouble = one.status in ("fail", "warn")
        texts = [one.message]
        if one.names and where != _names(one) and (one.status != "ok" or is_wide()):
            shown = one.names if is_wide() else one.names[:NAMES_MAX]
            more = len(one.names) - len(shown)
            texts.append(f"on: {', '.join(shown)}")
            if more:
                texts[-1] += f" and {more} more (-o wide)"
        if one.remedy:
            texts.append(f"fix: {one.remedy}")
        line(one.status.upper() if is_trouble else one.status, one.check, where, texts, bold=is_trouble)
    counts = Counter(one.status for one in findings)
    summary = f"{counts['fail']} failed, {plural(counts['warn'], 'warning')}, "
    if counts["unknown"]:
        summary += f"{counts['unknown']} unknown, "
    echo()
    echo(f"{summary}{counts['ok']} ok", bold=True)


def _names(finding: Finding) -> str:
    return ", ".join(finding.names)


def _where(finding: Finding) -> str:
    kind, count = finding.kind, len(finding.names)
    if not count:
        return {"cluster": "cluster", "client": "this client", "machine": "this machine"}.get(kind, f"{kind}s")
    if len(_names(finding)) <= WHERE_CHARS_MAX and (finding.status != "ok" or count == 1):
        return _names(finding)
    return f"{count} {kind}s" if count > 1 else f"{count} {kind}"
