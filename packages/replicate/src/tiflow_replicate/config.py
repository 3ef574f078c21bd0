"""The configuration of `replicate` jobs. Keys use the same names as TiDB DM task files where the meaning matches."""

import re
from collections.abc import Iterator
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct, field

from tiflow.framework import check_selectors, parse_config
from tiflow_replicate.binlog.position import parse_gtids

ROW_EVENTS = ("insert", "update", "delete")
SCHEMA_EVENTS = (
    *("create database", "alter database", "drop database"),
    *("create table", "alter table", "rename table", "truncate table", "drop table"),
    *("create index", "drop index"),
)
#: the prechecks that `ignore-checking-items` may name
CHECKING_ITEMS = (
    *("version", "server_id", "binlog_enable", "binlog_format", "binlog_row_image", "binlog_row_metadata"),
    *("binlog_options", "binlog_db", "meta_position", "durability", "dump_privilege", "replication_privilege"),
    *("target_privilege", "target_empty", "table_schema", "character_set", "foreign_key", "other_objects", "rules"),
    *("narrower_column", "time_zone", "index"),
)

_is_name = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,39}").fullmatch
_is_host = re.compile(r"([\w-]{1,63}\.)*[\w-]{1,63}\.?|[0-9a-fA-F]*:[0-9a-fA-F]*:[\w:.%]*", re.ASCII).fullmatch


class _Table(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """A table of the job file."""


class Security(_Table, frozen=True, kw_only=True):
    """Makes TLS mandatory. The files are on the executors."""

    ssl_ca: str  #: the CA that verifies the server's certificate
    ssl_mode: Literal["VERIFY_IDENTITY", "VERIFY_CA"] = "VERIFY_IDENTITY"  #: VERIFY_CA accepts any host name
    ssl_cert: str = ""
    ssl_key: str = ""


class Server(_Table, frozen=True, kw_only=True):
    """How to connect to a server."""

    host: str = "127.0.0.1"
    port: Annotated[int, Meta(ge=1, le=65535)] = 3306
    user: str
    password: str = ""
    password_env: str = ""  #: the variable in [secrets] that holds the password
    security: Security | None = None

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


class Start(_Table, frozen=True, kw_only=True):
    """Where in the binary log an incremental job starts."""

    binlog_name: str = ""
    binlog_pos: Annotated[int, Meta(ge=4, lt=1 << 32)] = 4
    binlog_gtid: str | None = None


class Source(_Table, frozen=True, kw_only=True):
    """A server to replicate. A rule that no source names applies to all of them."""

    source_id: str
    server: Server = field(name="from")
    enable_gtid: bool | None = None  #: None means: use GTIDs if the server has them
    meta: Start | None = None
    block_allow_list: str = ""
    route_rules: tuple[str, ...] = ()
    filter_rules: tuple[str, ...] = ()
    expression_filters: tuple[str, ...] = ()


class TablePattern(_Table, frozen=True, kw_only=True):
    db_name: str
    tbl_name: str


class BlockAllowList(_Table, frozen=True, kw_only=True):
    """Which tables are replicated."""

    do_dbs: tuple[str, ...] = ()
    ignore_dbs: tuple[str, ...] = ()
    do_tables: tuple[TablePattern, ...] = ()
    ignore_tables: tuple[TablePattern, ...] = ()


class Extract(_Table, frozen=True, kw_only=True):
    """A target column that is filled by matching a regular expression against a source, schema or table name."""

    target_column: str


class ExtractTable(Extract, frozen=True, kw_only=True):
    regexp: str = field(name="table-regexp", default="(.*)")


class ExtractSchema(Extract, frozen=True, kw_only=True):
    regexp: str = field(name="schema-regexp", default="(.*)")


class ExtractSource(Extract, frozen=True, kw_only=True):
    regexp: str = field(name="source-regexp", default="(.*)")


class Route(_Table, frozen=True, kw_only=True):
    """Renames schemas, tables and columns."""

    schema_pattern: str
    table_pattern: str = ""
    target_schema: str = ""
    target_table: str = ""
    rename_columns: dict[str, str] = {}
    ignore_columns: tuple[str, ...] = ()
    extract_table: ExtractTable | None = None
    extract_schema: ExtractSchema | None = None
    extract_source: ExtractSource | None = None


class Filter(_Table, frozen=True, kw_only=True):
    """The kinds of changes to skip, or the only kinds to keep."""

    schema_pattern: str
    table_pattern: str = ""
    events: tuple[str, ...] = ()
    sql_pattern: tuple[str, ...] = ()
    action: Literal["Ignore", "Do"]


class ExpressionFilter(_Table, frozen=True, kw_only=True):
    """SQL conditions on the values of a row. A change for which they hold is skipped."""

    schema: str
    table: str
    insert_value_expr: str = ""
    update_old_value_expr: str = ""
    update_new_value_expr: str = ""
    delete_value_expr: str = ""


class Config(_Table, frozen=True, kw_only=True):
    """The [config] table of a `replicate` job. packages/replicate/MANUAL.md describes the keys."""

    name: str
    task_mode: Literal["all", "full", "incremental"] = "all"
    meta_schema: str = ""
    case_sensitive: bool = False
    target_database: Server
    mysql_instances: Annotated[tuple[Source, ...], Meta(min_length=1, max_length=50)]
    block_allow_list: dict[str, BlockAllowList] = {}
    routes: dict[str, Route] = {}
    filters: dict[str, Filter] = {}
    expression_filter: dict[str, ExpressionFilter] = {}
    pool_size: Annotated[int, Meta(ge=1, le=64)] = 2
    worker_count: Annotated[int, Meta(ge=1, le=64)] = 4
    max_rows_per_second: Annotated[int, Meta(ge=0)] = 0  #: limits copying and checking; 0 means no limit
    safe_mode: bool = False
    check_after_copy: bool = True
    ignore_checking_items: tuple[str, ...] = ()
    worker_selectors: tuple[str, ...] = ()

    @classmethod
    def of(cls, config: dict[str, Any]) -> "Config":
        """Parse and check a configuration. Raises ValueError that names the key and the value."""
        parsed = parse_config(config, cls, secret_keys=["password"])
        check_selectors(parsed.worker_selectors, "worker-selectors")
        mistakes = [*_general_mistakes(parsed), *_source_mistakes(parsed), *_rule_mistakes(parsed)]
        if mistakes:
            raise ValueError("\n".join(mistakes[:20]))
        return parsed

    @property
    def state_schema(self) -> str:
        """The schema in the target that holds the state of this replication."""
        return self.meta_schema or "tiflow_" + re.sub(r"\W", "_", self.name)

    def source(self, source_id: str) -> Source:
        return next(one for one in self.mysql_instances if one.source_id == source_id)

    def ignores(self, item: str) -> bool:
        """Whether a precheck is switched off."""
        return item in self.ignore_checking_items or "all" in self.ignore_checking_items


def _general_mistakes(config: Config) -> Iterator[str]:
    if not _is_name(config.name):
        yield f"name = {config.name!r:.80}: must be 1 to 40 letters, digits, _, . or -"
    if config.meta_schema and not _is_name(config.meta_schema):
        yield f"meta-schema = {config.meta_schema!r:.80}: must be 1 to 40 letters, digits, _, . or -"
    for item in config.ignore_checking_items:
        if item not in (*CHECKING_ITEMS, "all"):
            yield f"ignore-checking-items = {item!r:.80}: must be all or one of {', '.join(CHECKING_ITEMS)}"
    for server in (config.target_database, *(source.server for source in config.mysql_instances)):
        if not _is_host(server.host):
            shown = server.host.rpartition("@")[2]  # a URL may have a password
            yield f"host = {shown!r:.80}: expected a host name or address; set the port with `port`"
        if server.password and server.password_env:
            yield f"{server}: has both password and password-env; remove one"


def _source_mistakes(config: Config) -> Iterator[str]:
    ids = [source.source_id for source in config.mysql_instances]
    for index, source in enumerate(config.mysql_instances):
        at = f"mysql-instances[{index}]"
        if not _is_name(source.source_id):
            yield f"{at}.source-id = {source.source_id!r:.80}: must be 1 to 40 letters, digits, _, . or -"
        if source.source_id in ids[:index]:
            yield f"{at}.source-id = {source.source_id!r:.80}: is used twice; source ids must be unique"
        for key, names, table, rules in (
            (
                "block-allow-list",
                filter(None, [source.block_allow_list]),
                "block-allow-list",
                config.block_allow_list,
            ),
            ("route-rules", source.route_rules, "routes", config.routes),
            ("filter-rules", source.filter_rules, "filters", config.filters),
            ("expression-filters", source.expression_filters, "expression-filter", config.expression_filter),
        ):
            for name in set(names) - set(rules):
                yield f"{at}.{key} = {name!r:.80}: there is no [config.{table}.{name:.80}]; correct the name"
        if source.meta is None:
            continue
        if config.task_mode != "incremental":
            yield f'{at}.meta: is only for task-mode = "incremental"; remove it, or change task-mode'
        if bool(source.meta.binlog_name) == (source.meta.binlog_gtid is not None):
            yield f"{at}.meta: must have either binlog-name and binlog-pos, or binlog-gtid"
        elif source.enable_gtid == bool(source.meta.binlog_name):
            yield f"{at}.enable-gtid: contradicts meta; remove it"
        try:
            parse_gtids(source.meta.binlog_gtid or "")
        except ValueError as error:
            yield f"{at}.meta.binlog-gtid: {error}"


def _rule_mistakes(config: Config) -> Iterator[str]:
    patterns: list[tuple[str, str]] = []
    expressions: list[tuple[str, str]] = []
    for name, lists in config.block_allow_list.items():
        tables = [part for one in lists.do_tables + lists.ignore_tables for part in (one.db_name, one.tbl_name)]
        patterns += [(f"block-allow-list.{name}", text) for text in (*lists.do_dbs, *lists.ignore_dbs, *tables)]
    for name, route in config.routes.items():
        patterns += [(f"routes.{name}", text) for text in (route.schema_pattern, route.table_pattern)]
        extracts = (route.extract_table, route.extract_schema, route.extract_source)
        expressions += [(f"routes.{name}", one.regexp) for one in extracts if one is not None]
        if route.target_table and not route.table_pattern:
            yield f'routes.{name}.target-table: needs a table-pattern, for example "orders_*"'
    for name, rule in config.filters.items():
        patterns += [(f"filters.{name}", text) for text in (rule.schema_pattern, rule.table_pattern)]
        expressions += [(f"filters.{name}.sql-pattern", text) for text in rule.sql_pattern]
        known = ("all", "all dml", "all ddl", "none", *ROW_EVENTS, *SCHEMA_EVENTS)
        for event in set(rule.events) - set(known):
            yield f"filters.{name}.events = {event!r:.80}: must be one of {', '.join(known)}"
    for at, text in expressions + [(at, text[1:]) for at, text in patterns if text.startswith("~")]:
        try:
            re.compile(text)
        except re.error as error:
            yield f"{at}: {text!r:.80} is not a regular expression: {error}"
