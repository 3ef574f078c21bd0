"""`tiflow secret`."""

import sys

import click

from tiflow.cli.common.command import Group
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import SECRET
from tiflow.cli.common.options import timeout_option
from tiflow.cli.common.output import print_data, print_outcome, print_table, when
from tiflow.cli.common.several import delete_each


@click.group(cls=Group)
def secret() -> None:
    """Store secrets for jobs.

    A secret is named PROJECT/NAME, and all jobs of that project can use it. Tasks receive it as an environment
    variable. No command shows its value.

    \b
    Example:
      tiflow secret put payroll/db
    In a job file:
      project = "payroll"
      [secrets]
      DB_PASSWORD = "payroll/db"
    """


@secret.command()
@click.argument("name", type=SECRET)
def put(name: str) -> None:
    """Create or replace a secret.

    Prompts for the value, or reads it from stdin as text: CRLF becomes LF, and the last line end is dropped. Tasks
    that are already assigned to an executor keep the old value.

    \b
    Example: tiflow secret put payroll/db < password.txt
    """
    from tiflow.spec.secrets import FILE_BYTES_MAX, project_of, value_of

    project_of(name)
    if sys.stdin.isatty():
        value = click.prompt(f"value of {name}", hide_input=True, err=True)
    else:
        value = value_of(sys.stdin.buffer.read(FILE_BYTES_MAX), "stdin")
    info = connect().secrets.put(name, value)
    print_outcome(info, f"secret {name} is stored")


@secret.command(name="list", reads=True)
def list_() -> None:
    """List secrets, without their values.

    \b
    Example: tiflow secret list
    """
    secrets = connect().secrets.list()
    if not print_data(secrets):
        rows = ((one.name, "ok" if one.has_key else "key lost", when(one.changed_at_ms), one.by) for one in secrets)
        print_table(("NAME", "STATE", "CHANGED", "BY"), rows)


@secret.command()
@click.argument("names", nargs=-1, required=True, type=SECRET, metavar="NAME...")
def delete(names: tuple[str, ...]) -> int:
    """Delete secrets. Tasks that need them fail from now on.

    \b
    Example: tiflow secret delete payroll/db
    """
    return delete_each(names, connect().secrets.delete, "secret")


@secret.command(name="rotate-key")
@timeout_option
def rotate_key(timeout_s: float | None) -> None:
    """Encrypt all secrets with a new key, for example after a leak.

    Waits until all masters are running. Jobs are not affected, and it is safe to interrupt and repeat the command.
    The old key encrypts nothing from then on, and stays in secret-keys/retired/ for older backups. Afterwards, copy
    secret-keys/ from the data directory of a master again, because new backups need the new key.

    \b
    Example: tiflow secret rotate-key
    """
    from tiflow.cli.access.rotation import Rotation

    key_id = Rotation(connect().services.masters, timeout_s).rotate_secret_key()
    print_outcome(
        {"key": key_id},
        f"all secrets use the new key {key_id}; copy secret-keys/ from a master now, because new backups need that "
        "key. The copy also opens older backups",
    )
