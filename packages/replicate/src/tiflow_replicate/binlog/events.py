"""What a `Stream` yields. A transaction is `Begin`, any number of the other events, and `End`."""

from typing import Literal, TypeAlias

from msgspec import Struct

#: schema and table
Name: TypeAlias = tuple[str, str]
#: The values of a row as SQL literals, for example ("7", "'a'", "NULL"). Each stores exactly the original value in a
#: session with utf8mb4, the time zone UTC and backslash escapes. Equal bytes in a column give equal literals.
Row: TypeAlias = tuple[str, ...]
Action: TypeAlias = Literal["insert", "update", "delete"]


class Begin(Struct, frozen=True):
    """The start of a transaction. A schema change is a transaction, too."""

    id: str  #: its GTID, or file:offset of its first event if the stream does not use GTIDs
    time_s: float  #: when it was written, by the source's clock; may be rounded down to whole seconds


class Rows(Struct, frozen=True):
    """Row changes in one table, in order."""

    table: Name
    columns: tuple[str, ...]  #: names of the values in each row
    action: Action
    changes: list[tuple[Row | None, Row | None]]  #: each row before and after; None: it does not exist
    checks_foreign_keys: bool = True  #: if not, the changes have not cascaded


class Statement(Struct, frozen=True):
    """A statement that was logged as text: usually a schema change. Never BEGIN, COMMIT or SAVEPOINT."""

    schema: str  #: the default schema; "": none
    sql: str
    #: the session variables that affect its meaning, such as sql_mode, as SQL literals by name
    session: dict[str, str] = {}
    ansi_quotes: bool = False  #: whether "a" is a name
    backslash_escapes: bool = True
    charset: str = "utf8mb4"  #: the client's character set, which determines the bytes of each literal
    is_temporary: bool = False  #: whether it has used a temporary table, which may have the name of a real one


class Unsupported(Struct, frozen=True):
    """A part of a transaction that cannot be applied as rows. The stream continues after it."""

    reason: str  #: what happened, and how to prevent it in future
    table: Name | None = None  #: None: it may have changed any table


class Control(Struct, frozen=True):
    """A statement that decides which changes of a transaction count."""

    verb: Literal[
        "SAVEPOINT", "ROLLBACK TO", "ROLLBACK", "XA START", "XA PREPARE", "XA ONE PHASE", "XA COMMIT", "XA ROLLBACK"
    ]
    name: str = ""  #: the savepoint's name in lower case, or the XA transaction that is prepared or ended


class Place(Struct, frozen=True):
    """How far a binlog file has been read. Used later to verify that the server still has the same log."""

    file: str = ""
    offset: int = 0
    created_s: int = 0  #: when the file was created, in seconds since 1970; 0 if unknown


class End(Struct, frozen=True):
    """The end of a transaction, or of events that belong to none. `Stream.position` is now after it."""

    idle: bool = False  #: whether the source has nothing more to send; repeated about every 0.1 s while that lasts


Event: TypeAlias = Begin | Rows | Statement | Unsupported | Control | End
