"""Views, routines, triggers and events: reading them from a source, and creating them in the target at the cut-over.

They are not replicated earlier, because a trigger in the target would repeat effects that the binary log already has.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from tiflow_replicate.binlog.events import Name
from tiflow_replicate.columns import quote_name
from tiflow_replicate.config import Config
from tiflow_replicate.database import DENIED, SQL_MODE, Blocked, Database, SqlError, quote_table, show_table
from tiflow_replicate.grants import Grants, quote_account
from tiflow_replicate.rules import Destination, Rules
from tiflow_replicate.tables import collation_substitutes, list_tables

LOCK_WAIT_S = 10  #: how long a statement waits for the transactions that use its table
TIMEOUT_S = 60.0  #: how long the target may take to answer
NAMES_SHOWN = 20

# error numbers of the servers
_NEEDS_GLOBAL_PRIVILEGE, _NO_SUCH_DEFINER = 1227, 1449
_UNTRUSTED_CREATOR = (1418, 1419)
_ROUTINE_DENIED = 1370

#: modes of MariaDB that MySQL has removed; they only affect GRANT and the output of SHOW CREATE TABLE
_HARMLESS_MODES = ("NO_AUTO_CREATE_USER", "NO_FIELD_OPTIONS", "NO_KEY_OPTIONS", "NO_TABLE_OPTIONS")
#: the text before the parameters of a routine, or before the body of a trigger
_HEADER = re.compile(r"""(?:`[^`]*`|"[^"]*"|[^`"])*?(?=\(| FOR EACH ROW )""")
#: Each query returns the kind, name, definer and table of objects in one schema, in the order of their creation.
_LISTS = (
    "SELECT ROUTINE_TYPE, ROUTINE_NAME, DEFINER, '' FROM information_schema.ROUTINES WHERE ROUTINE_SCHEMA = %s "
    "ORDER BY 1, 2",
    "SELECT 'VIEW', TABLE_NAME, DEFINER, TABLE_NAME FROM information_schema.VIEWS WHERE TABLE_SCHEMA = %s ORDER BY 2",
    "SELECT 'TRIGGER', TRIGGER_NAME, DEFINER, EVENT_OBJECT_TABLE FROM information_schema.TRIGGERS "
    "WHERE EVENT_OBJECT_SCHEMA = %s ORDER BY 4, ACTION_ORDER, 2",
    "SELECT 'EVENT', EVENT_NAME, DEFINER, '' FROM information_schema.EVENTS WHERE EVENT_SCHEMA = %s ORDER BY 2",
)


class StoredObject(Struct, frozen=True):
    """An object, and the settings under which it was created. Events have no statement, since they are not copied."""

    kind: str  #: "view", "procedure", "function", "trigger", "event", or MariaDB's "package" and "package body"
    name: Name
    definer: str = ""  #: quoted for SQL
    table: str = ""  #: the table of a trigger, or the view itself
    schema_collation: str = ""  #: the current default of its schema
    statement: str = ""  #: the bytes in `character_set_client`, decoded as UTF-8 with surrogateescape
    sql_mode: str = SQL_MODE
    character_set_client: str = ""
    collation_connection: str = ""
    collation_database: str = ""  #: the default for its parameters and variables; "" for a view
    parameter_collations: tuple[str, ...] = ()  #: the collations of a routine's text parameters and result

    def __str__(self) -> str:
        return f"{self.kind} {show_table(self.name)}"


def read_objects(source: Database, rules: Rules) -> tuple[list[StoredObject], list[str]]:
    """Return the selected objects, and the reasons why the list may be incomplete or cannot be copied.

    Each reason consists of full sentences and includes a remedy. Nothing is written. Raises SqlError.
    """
    tables = list(list_tables(source, rules))
    schemas = _selected_schemas(source, rules, tables)
    grants = Grants(source)
    reasons = list(_hidden(source, grants, schemas))
    objects = []
    for one in _list(source, schemas):
        if one.table and not rules.wants((one.name[0], one.table)):
            continue
        if one.kind == "trigger" and one.name[1].startswith("pt_osc_"):
            continue
        try:
            one = _with_statement(source, one)
        except SqlError as error:
            if error.is_temporary:
                raise
            needed = grants.missing("SELECT", one.name[0]) + grants.missing("SHOW VIEW", one.name[0])
            if one.kind == "view" and needed:
                reasons.append(f"The user cannot see the text of views. Run {'; '.join(needed)}.")
            else:
                remedy = "Grant SELECT on everything that it uses, or repair or drop it."
                reasons.append(f"The {one} cannot be read: {error.text} (error {error.code}). {remedy}")
        objects.append(one)
    if any(one.kind != "event" for one in objects) and (routed := _routed(rules, schemas, tables)):
        reasons.append(
            f"A route changes the name or the columns of {routed[0]}, so the text of views, routines and triggers "
            "would be wrong in the target. Adapt them and create them yourself after the cut-over."
        )
    return objects, list(dict.fromkeys(reasons))


def describe_objects(source: Database, rules: Rules) -> list[tuple[str, str]]:
    """Return the warnings of the precheck, each as a problem and its remedy. Raises SqlError."""
    objects, reasons = read_objects(source, rules)
    warnings = []
    if copied := [one for one in objects if one.kind != "event"]:
        problem = f"only tables are replicated, but there are other objects: {_show(copied)}"
        warnings.append((problem, "`tiflow replicate cutover` copies them."))
    for reason in reasons:
        problem, _, remedy = reason.partition(". ")
        warnings.append((f"the cut-over cannot copy all objects yet. {problem}", remedy))
    if events := [one for one in objects if one.kind == "event"]:
        warnings.append((f"events are not copied: {_show(events)}", "Create them in the target after the cut-over."))
    grants = Grants(source)
    schemas = _selected_schemas(source, rules, list_tables(source, rules))
    if needed := _needed(grants, "EVENT", schemas):
        problem = "events are not copied, and the user cannot see whether there are any"
        warnings.append((problem, f"Look for them yourself, or run {needed}."))
    return warnings


def missing_objects(config: Config, objects: Sequence[StoredObject]) -> list[StoredObject]:
    """Return the objects that the target lacks, except events. Raises Blocked if it has another version of one."""
    copied = [one for one in objects if one.kind != "event"]
    missing: dict[tuple[str, str, str], StoredObject] = {}
    problems = []
    with _connect(config) as target:
        existing = {_identity(one) for one in _list(target, {one.name[0]: "" for one in copied})}
        for one in copied:
            if _identity(one) in existing:
                other, where = _with_statement(target, one), "the target"
            else:
                other, where = missing.setdefault(_identity(one), one), "another source"
            if other.statement.rstrip(";") != one.statement.rstrip(";"):  # MySQL sometimes stores the delimiter
                text = "a different text" if other.statement else "a text that the user cannot see"
                remedy = f"Drop it there, or leave it as it is with --accept {show_table(one.name)}."
                problems.append(f"The {one} exists in {where} with {text}. {remedy}")
    _raise_all(problems)
    return list(missing.values())


def create_objects(config: Config, objects: Sequence[StoredObject], *, is_trial: bool = False) -> list[str]:
    """Create objects in the target, unless an earlier call has, and return notes for the user.

    With `is_trial`, triggers are only tried on an empty table. Raises Blocked and SqlError. Call `drop_objects`
    before the replication continues, since a trigger would repeat effects, and other objects may become outdated.
    """
    notes = []
    with _connect(config) as target:
        existing = {_identity(one) for one in _list(target, {one.name[0]: "" for one in objects})}
        missing = [one for one in objects if _identity(one) not in existing]
        _create_all(target, missing, trial_schema=config.state_schema if is_trial else "")
        for one in objects:
            if _parameter_collations(target, one) != tuple(_collation(target, c) for c in one.parameter_collations):
                # MySQL takes the default from the author's current schema, but does not record which one that was.
                notes.append(  # noqa: PERF401
                    f"The parameters of the {one} have different collations in the target. Recreate it there with "
                    f"COLLATE clauses for the source's collations: {', '.join(one.parameter_collations)}."
                )
    return notes


def drop_objects(config: Config, objects: Sequence[StoredObject]) -> None:
    """Drop these objects from the target, if they exist. Raises Blocked and SqlError."""
    with _connect(config) as target:
        wanted = {(_identity(one), one.table) for one in objects}
        existing = _list(target, {one.name[0]: "" for one in objects})
        for one in sorted(existing, key=lambda one: one.kind != "trigger"):  # they use the others
            if (_identity(one), one.table) in wanted:
                target.run("SET sql_mode = %s", "ORACLE" if one.kind.startswith("package") else SQL_MODE)
                target.run(f"DROP {one.kind} IF EXISTS {quote_table(one.name)}")


def note_events(objects: Sequence[StoredObject]) -> list[str]:
    """Return a note if there are events among the objects."""
    if not (events := [one for one in objects if one.kind == "event"]):
        return []
    return [
        f"Events are not copied, because they would run on both servers: {_show(events)}. "
        "Disable them in the source, and create them in the target."
    ]


def writable_schemas(source: Database, schemas: Iterable[str]) -> list[str]:
    """Return the schemas that still accept writes from ordinary users. Raises SqlError."""
    if any(value != "OFF" for value in source.variables("read_only", "super_read_only").values()):
        return []
    if source.is_mariadb or source.release < (8, 0, 22):
        return list(schemas)
    query = "SELECT OPTIONS FROM information_schema.SCHEMATA_EXTENSIONS WHERE SCHEMA_NAME = %s"
    return [schema for schema in schemas if "READ ONLY=1" not in (source.value(query, schema) or "")]


def _selected_schemas(source: Database, rules: Rules, tables: Iterable[Name]) -> dict[str, str]:
    """Return the schemas whose routines and events are selected, with their default collations."""
    rows = source.rows("SELECT SCHEMA_NAME, DEFAULT_COLLATION_NAME FROM information_schema.SCHEMATA ORDER BY 1")
    if any(one.do_tables for one in rules.lists):
        used = {schema for schema, _ in tables}
        return {schema: collation for schema, collation in rows if schema in used}
    return {schema: collation for schema, collation in rows if rules.wants_schema(schema)}


def _hidden(source: Database, grants: Grants, schemas: dict[str, str]) -> Iterator[str]:
    """Yield a reason for each kind of object that the server may hide from the user."""
    # A privilege on a whole schema also reveals the names of all its views.
    if needed := _needed(grants, "TRIGGER", schemas):
        yield f"The user cannot see whether there are triggers. Run {needed}."
    problem = "The user cannot see all routines (procedures and functions)"
    if source.is_mariadb and schemas:
        try:
            source.rows("SELECT * FROM mysql.proc LIMIT 0")
        except SqlError as error:
            if error.code not in DENIED:
                raise
            yield f"{problem}. Run GRANT SELECT ON mysql.proc TO {grants.user}."
    elif not all(grants.has_global("SELECT", one) or grants.has_global("SHOW_ROUTINE", "") for one in schemas):
        privilege = "SHOW_ROUTINE" if source.release >= (8, 0, 20) else "SELECT"
        yield f"{problem}. Run GRANT {privilege} ON *.* TO {grants.user}."


def _needed(grants: Grants, privilege: str, schemas: Iterable[str]) -> str:
    """Return the GRANT statements that give the user a privilege on these schemas, or ""."""
    return "; ".join(dict.fromkeys(sql for schema in schemas for sql in grants.missing(privilege, schema)))


def _routed(rules: Rules, schemas: Iterable[str], tables: Iterable[Name]) -> list[str]:
    """Return the schemas and tables whose names or columns differ in the target."""
    routed = [schema for schema in schemas if rules.target_schema(schema) not in (schema, None)]
    return routed + [show_table(name) for name in tables if rules.destination(name) != Destination(name)]


def _list(database: Database, schemas: dict[str, str]) -> Iterator[StoredObject]:
    """Yield the visible objects without their statements. `schemas` maps names to default collations."""
    for schema, collation in schemas.items():
        for query in _LISTS:
            for kind, name, definer, table in database.rows(query, schema):
                yield StoredObject(kind.lower(), (schema, name), quote_account(definer or ""), table, collation)


def _identity(one: StoredObject) -> tuple[str, str, str]:
    """Return a key that is equal for objects that cannot both exist. Names of routines ignore case."""
    schema, name = one.name
    return one.kind, schema, name if one.table else name.lower()


def _with_statement(database: Database, one: StoredObject) -> StoredObject:
    """Add the statement and its settings to an object. Raises SqlError."""
    if one.kind == "event":
        return one
    # A conversion to UTF-8 would change binary strings, and strings with an introducer such as _latin1.
    database.run("SET character_set_results = binary")
    try:
        row = database.rows(f"SHOW CREATE {one.kind} {quote_table(one.name)}")[0]
    finally:
        database.run("SET character_set_results = utf8mb4")
    if one.kind == "view":
        one = replace(one, statement=row[1], character_set_client=row[2], collation_connection=row[3])
    else:
        one = replace(one, sql_mode=row[1], statement=row[2] or "", collation_database=row[5])
        one = replace(one, character_set_client=row[3], collation_connection=row[4])
        one = replace(one, parameter_collations=_parameter_collations(database, one))
    if one.kind != "view" and not database.is_mariadb and (header := _HEADER.match(one.statement)):
        # MySQL writes the header in UTF-8, but the rest in the character set of the object's author.
        converted = database.value(f"SELECT CAST(CONVERT(%s USING {one.character_set_client}) AS BINARY)", header[0])
        one = replace(one, statement=converted + one.statement[header.end() :])
    return one


def _parameter_collations(database: Database, one: StoredObject) -> tuple[str, ...]:
    if one.kind not in ("procedure", "function"):
        return ()
    rows = database.rows(
        "SELECT COLLATION_NAME FROM information_schema.PARAMETERS WHERE SPECIFIC_SCHEMA = %s AND SPECIFIC_NAME = %s "
        "AND ROUTINE_TYPE = %s AND COLLATION_NAME IS NOT NULL ORDER BY ORDINAL_POSITION",
        *one.name,
        one.kind.upper(),
    )
    return tuple(row[0] for row in rows)


@contextmanager
def _connect(config: Config) -> Iterator[Database]:
    with Database(config.target_database, "target", timeout_s=TIMEOUT_S) as target:
        # A former job master must not create a trigger after this one has dropped it.
        target.take_over(f"{config.state_schema}/objects")
        target.run(f"SET SESSION lock_wait_timeout = {LOCK_WAIT_S}")
        yield target


def _create_all(target: Database, objects: Sequence[StoredObject], trial_schema: str) -> None:
    """Create schemas, routines, views and then triggers. Raises Blocked and SqlError."""
    for one in {one.name[0]: one for one in objects}.values():
        with _explained(target, one):
            if _schema_collation(target, one.name[0]) is None:
                collation = _collation(target, one.schema_collation)
                target.run(f"CREATE DATABASE {quote_name(one.name[0])} COLLATE {collation}")
    _raise_all(_try_each(target, {one.definer: one for one in objects}.values(), _check_definer))
    problems = _try_each(target, [one for one in objects if one.kind not in ("view", "trigger")], _create)
    try:
        _create_views(target, [one for one in objects if one.kind == "view"])
    except Blocked as error:
        problems.append(str(error))
    triggers = [one for one in objects if one.kind == "trigger"]
    if trial_schema:
        problems += _try_each(target, triggers[:1], partial(_try_trigger, trial_schema))
    elif not problems:
        problems += _try_each(target, triggers, _create)
    _raise_all(problems)


def _try_each(
    target: Database, objects: Iterable[StoredObject], step: Callable[[Database, StoredObject], None]
) -> list[str]:
    """Return all problems, so that a user can solve them at once."""
    problems = []
    for one in objects:
        try:
            with _explained(target, one):
                step(target, one)
        except Blocked as error:
            problems.append(str(error))
    return problems


def _raise_all(problems: list[str]) -> None:
    if problems:
        raise Blocked("\n".join(problems[:NAMES_SHOWN]))


def _try_trigger(schema: str, target: Database, one: StoredObject) -> None:
    trial = quote_table((schema, "trial_of_triggers"))
    target.run(f"DROP TABLE IF EXISTS {trial}")
    target.run(f"CREATE TABLE {trial} (id INT PRIMARY KEY)")
    target.run(f"CREATE DEFINER = {one.definer} TRIGGER {trial} BEFORE INSERT ON {trial} FOR EACH ROW DO 1")
    target.run(f"DROP TABLE {trial}")


def _create_views(target: Database, views: list[StoredObject]) -> None:
    """Create views. A view may use other views, so failed views are retried as long as any view succeeds."""
    while views:
        failed: dict[StoredObject, Blocked] = {}
        for one in views:
            try:
                _create(target, one)
            except Blocked as error:
                failed[one] = error
        if len(failed) == len(views):
            # Report a cause, and not a view that only waits for another one.
            causes = [one for one in views if not any(f"'{show_table(v.name)}'" in str(failed[one]) for v in views)]
            raise failed[(causes or views)[0]]
        views = list(failed)


def _check_definer(target: Database, one: StoredObject) -> None:
    """Raise Blocked if the definer does not exist. A trial view reveals this without access to mysql.user."""
    trial = quote_table((one.name[0], "tiflow_definer_check"))
    try:
        target.run(f"CREATE OR REPLACE DEFINER = {one.definer} VIEW {trial} AS SELECT 1")
        is_missing = any(row[1] == _NO_SUCH_DEFINER for row in target.rows("SHOW WARNINGS"))
        target.run(f"DROP VIEW {trial}")
    except SqlError as error:
        if "ALLOW_NONEXISTENT_DEFINER" not in error.text:
            raise
        is_missing = True
    if is_missing:
        raise Blocked(
            f"the definer {one.definer} of the {one} does not exist in the target, so the {one.kind} would fail. "
            f"Run CREATE USER {one.definer} in the target, and grant it the privileges that it has in the source."
        )


def _create(target: Database, one: StoredObject) -> None:
    modes = [mode for mode in one.sql_mode.split(",") if target.is_mariadb or mode not in _HARMLESS_MODES]
    with _explained(target, one), _database_collation(target, one):
        target.run(f"USE {quote_name(one.name[0])}")
        target.run(
            "SET SESSION sql_mode = %s, character_set_client = %s, collation_connection = %s",
            ",".join(modes),
            one.character_set_client,
            _collation(target, one.collation_connection),
        )
        try:
            target.run(one.statement)
        finally:
            target.run("SET NAMES utf8mb4")
            target.reset_session()


@contextmanager
def _database_collation(target: Database, one: StoredObject) -> Iterator[None]:
    """Give the schema the default that it had when the object was created. No session variable can replace it."""
    current = _schema_collation(target, one.name[0])
    wanted = _collation(target, one.collation_database)
    if wanted in ("", current):
        yield
        return
    alter = f"ALTER DATABASE {quote_name(one.name[0])} COLLATE"
    target.run(f"{alter} {wanted}")
    try:
        yield
    finally:
        target.run(f"{alter} {current}")


def _schema_collation(target: Database, schema: str) -> str | None:
    query = "SELECT DEFAULT_COLLATION_NAME FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = %s"
    collation: str | None = target.value(query, schema)
    return collation


def _collation(target: Database, name: str) -> str:
    return collation_substitutes(target).get(name, name)


@contextmanager
def _explained(target: Database, one: StoredObject) -> Iterator[None]:
    """Turn the errors that need a user's action into Blocked."""
    try:
        yield
    except SqlError as error:
        if error.is_temporary:
            raise
        problem = f"the {one} cannot be created in the target: {error.text} (error {error.code})"
        raise Blocked(f"{problem}. {_remedy(target, one, error)}") from None


def _remedy(target: Database, one: StoredObject, error: SqlError) -> str:
    user = quote_account(target.value("SELECT CURRENT_USER()"))
    if error.code in _UNTRUSTED_CREATOR:
        return "Run SET GLOBAL log_bin_trust_function_creators = 1 in the target."
    if error.code == _NEEDS_GLOBAL_PRIVILEGE:
        if "SYSTEM_USER" in error.text:
            privilege = "SYSTEM_USER"
        elif target.is_mariadb:
            privilege = "SET USER"
        elif target.release >= (8, 2):
            privilege = "SET_ANY_DEFINER"
        else:
            privilege = "SET_USER_ID"
        return f"To keep its definer, run GRANT {privilege} ON *.* TO {user} in the target."
    if error.code in (*DENIED, _ROUTINE_DENIED):
        grant = f"GRANT ALL ON {quote_name(one.name[0])}.* TO {user}"
        return f"Run {grant} in the target, and grant access to what it uses in other schemas."
    return (
        f"Create what it uses in the target, and grant its definer {one.definer} access to that. "
        f"Or leave it out with --accept {show_table(one.name)}."
    )


def _show(objects: Sequence[StoredObject]) -> str:
    """List objects by name. In a long list, the remaining objects are counted by kind."""
    names = list(dict.fromkeys(map(str, objects[:NAMES_SHOWN])))
    rest = [one.kind for one in objects[NAMES_SHOWN:]]
    return ", ".join(names + [f"{rest.count(kind)} more of the kind {kind}" for kind in dict.fromkeys(rest)])
