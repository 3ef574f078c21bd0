"""`tiflow metadata`: the database that mirrors all jobs."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import click

from tiflow.cli.common.command import Group, only_on_linux
from tiflow.cli.common.output import echo, print_data, print_fields

if TYPE_CHECKING:
    import sqlalchemy as sa


@click.group(cls=Group)
def metadata() -> None:
    """Inspect and migrate the metadata database.

    Masters migrate the database automatically when they start. Use this command to check its version, or to migrate
    it before a downgrade.

    \b
    Example: tiflow metadata migrate --config master.toml
    """


@metadata.command(local=True)
@click.option("--config", metavar="FILE", help="Read the URL from [metadata] in this master settings file.")
@click.option(
    "--url",
    metavar="URL",
    help="Database URL, such as mysql+pymysql://USER:PASSWORD@HOST/DATABASE or sqlite:///FILE.",
)
@click.option("--check", is_flag=True, help="Only show the version, and exit with 1 if a migration is needed.")
@click.option(
    "--to",
    default="head",
    show_default=True,
    metavar="VERSION",
    help="Version to migrate to: head is the newest, and base removes all tables.",
)
@click.option("--sql", is_flag=True, help="Print the SQL statements without executing them.")
def migrate(config: str | None, url: str | None, to: str, *, sql: bool, check: bool) -> int:
    """Migrate the tables to the newest or a given version.

    \b
    Example, before a downgrade of tiflow:
      tiflow metadata migrate --url mysql+pymysql://tiflow:secret@db/tiflow --to 1
    """
    only_on_linux()
    from tiflow.meta import schema

    if check:
        return _check(config, url)
    with _engine(config, url) as engine:
        if sql:
            echo(schema.sql(engine, to).removesuffix("\n"), indent=0)
            return 0
        before = schema.migrate(engine, to)
        facts = {"before": before, "version": schema.current(engine)}
    if not print_data(facts):
        print_fields(facts.items())
    return 0


def _check(config: str | None, url: str | None) -> int:
    from tiflow.meta import schema
    from tiflow.meta.tables import shown
    from tiflow.meta.writer import read_projection

    with _engine(config, url) as engine:
        version, newest = schema.current(engine), schema.known()[-1]
        found = read_projection(engine) if version == newest else None
    facts: dict[str, object] = {"url": shown(engine.url), "version": version, "newest": newest}
    if found is None:
        facts.update(cluster_id="", revision=None)
    else:
        facts.update(cluster_id=found[0], revision=found[1].revision)
    if not print_data(facts):
        print_fields((name.replace("_", " "), value) for name, value in facts.items())
    return 0 if version == newest else 1


@contextmanager
def _engine(config: str | None, url: str | None) -> "Iterator[sa.Engine]":
    """Open the database, and convert its errors to `TiflowError`."""
    import sqlalchemy as sa

    from tiflow.config.master import load_master
    from tiflow.errors import InvalidArgument
    from tiflow.meta import schema
    from tiflow.meta.tables import open_engine

    if url is None and config is None:
        raise InvalidArgument("no database given; use --url URL or --config FILE")
    url = url or load_master(config).metadata.url
    if not url:
        raise InvalidArgument(f"{config}: names no database; set [metadata] url, or use --url URL")
    engine = open_engine(url)
    try:
        yield engine
    except (sa.exc.SQLAlchemyError, schema.UnknownSchema) as error:
        raise schema.refuse(error) from error
    finally:
        engine.dispose()
