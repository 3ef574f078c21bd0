"""The answers of the job master of `replicate`, as the commands print them."""

from msgspec import Struct

from tiflow.cli.plugin import Progress


class Source(Struct, frozen=True):
    position: str = ""
    lag_s: float | None = None
    rows_per_s: float = 0.0
    tables: int = 0


class Table(Struct, frozen=True):
    source: str
    table: str
    target: str
    state: str
    rows_copied: int = 0
    rows_estimated: int = 0


class Tables(Struct, frozen=True):
    tables: tuple[Table, ...]


class LastError(Struct, frozen=True):
    time: float  #: seconds since 1970
    message: str
    source: str = ""
    table: str = ""
    key: str = ""


class CheckedTable(Struct, frozen=True):
    table: str
    rows: int = 0
    different: int = 0
    repaired: int = 0
    keys: tuple[str, ...] = ()  #: some of the rows that differ
    skipped: str = ""  #: why it cannot be checked


class Check(Struct, frozen=True):
    number: int
    state: str = "running"
    repair: bool = False
    rows: int = 0
    different: int = 0
    repaired: int = 0
    tables: tuple[CheckedTable, ...] = ()  #: not in `Status`

    def __str__(self) -> str:
        text = f"check {self.number} is {self.state}: {self.rows:,} rows, {self.different:,} different"
        if self.repair:
            text += f", {self.repaired:,} repaired"
        return text


class Status(Struct, frozen=True):
    phase: str
    summary: str = ""
    progress: Progress | None = None
    waiting: tuple[str, ...] = ()
    lag_s: float | None = None
    rows_per_s: float = 0.0
    copy_rows_per_s: float = 0.0
    warnings: tuple[str, ...] = ()
    sources: dict[str, Source] = {}
    last_error: LastError | None = None
    check: Check | None = None
    tables: tuple[Table, ...] = ()


class Skipped(Struct, frozen=True):
    source: str
    skipped: str  #: the statement
