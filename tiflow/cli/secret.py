"""`tiflow secret`."""

import sys

import click

from tiflow.cli.common import ago, client_options, connect, echo, print_json, print_table


@click.group()
def secret() -> None:
    """Store the secrets of jobs.

    The name of a secret is PROJECT/NAME, and all jobs of that project can use it. Tasks get it as an environment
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
@click.argument("name")
@client_options
def put(name: str, master_addrs: str | None, as_json: bool) -> None:
    """Create or replace a secret.

    Asks for the value, or reads it from stdin without its last newline. Tasks that are already placed keep the old
    value.

    \b
    Example: tiflow secret put payroll/db < password.txt
    """
    from tiflow.spec.model import SECRET_BYTES_MAX
    from tiflow.spec.secrets import project_of, value_of

    project_of(name)
    if sys.stdin.isatty():
        value = click.prompt(f"value of {name}", hide_input=True, err=True)
    else:
        value = value_of(sys.stdin.buffer.read(SECRET_BYTES_MAX + 2), "stdin")
    with connect(master_addrs) as client:
        info = client.secrets.put(name, value)
    if as_json:
        print_json(info)
    else:
        echo(f"secret {name} is stored")


@secret.command(name="list")
@client_options
def list_(master_addrs: str | None, as_json: bool) -> None:
    """List secrets, without their values.

    \b
    Example: tiflow secret list
    """
    with connect(master_addrs) as client:
        secrets = client.secrets.list()
    if as_json:
        print_json(secrets)
    else:
        rows = ((one.name, "ok" if one.has_key else "key lost", ago(one.changed_at_ms), one.by) for one in secrets)
        print_table(("NAME", "STATE", "CHANGED", "BY"), rows)


@secret.command()
@click.argument("name")
@client_options
def delete(name: str, master_addrs: str | None, as_json: bool) -> None:
    """Delete a secret. Tasks that need it fail from now on.

    \b
    Example: tiflow secret delete payroll/db
    """
    with connect(master_addrs) as client:
        client.secrets.delete(name)
    if as_json:
        print_json({"name": name})
    else:
        echo(f"secret {name} is deleted")
