"""The responses of the `replicate` job master, as the commands print them."""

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
    rows_repaired: int = 0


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
    skipped: str = ""  #: why it was not checked
    trusted: bool = False  #: whether a cut-over has relied on an earlier check
    accepted: bool = False  #: whether a cut-over was told that it need not be equal
    kept: int = 0  #: rows that only the target has, because of a filter or a shard that is no longer selected
    next_id: int = 0  #: the value that its AUTO_INCREMENT was raised to

    @property
    def has_failed(self) -> bool:
        return bool(self.skipped) or self.different > self.repaired


class Check(Struct, frozen=True):
    """A check or a cut-over."""

    number: int
    state: str = "running"
    repair: bool = False
    cutover: bool = False
    switches: bool = False  #: whether it is a cut-over, and not a dry run
    passed: bool = False
    rows: int = 0
    different: int = 0
    repaired: int = 0
    not_checked: int = 0  #: a number of tables
    problems: tuple[str, ...] = ()  #: problems that do not concern a single table
    # not in `Status`
    tables: tuple[CheckedTable, ...] = ()
    notes: tuple[str, ...] = ()
    objects: tuple[str, ...] = ()  #: the views, routines and triggers of a cut-over

    def __str__(self) -> str:
        if self.state != "done":
            return f"check {self.number} is running"
        outcome = "passed" if self.passed else "failed"
        text = f"check {self.number} has {outcome}"
        text += f": {self.rows:,} rows, {self.different:,} different"
        if self.problems and not self.rows:
            text = f"check {self.number} has failed"
        if self.repaired or (self.repair and self.rows):
            text += f", {self.repaired:,} repaired"
        if self.not_checked:
            text += f"; tables not checked: {self.not_checked:,}"
        return text


class Status(Struct, frozen=True):
    phase: str
    summary: str = ""
    progress: Progress | None = None
    waiting: tuple[str, ...] = ()
    lag_s: float | None = None
    rows_per_s: float = 0.0
    copy_rows_per_s: float = 0.0
    verified_tables: int = 0
    repaired_rows: int = 0
    warnings: tuple[str, ...] = ()
    sources: dict[str, Source] = {}
    last_error: LastError | None = None
    check: Check | None = None
    tables: tuple[Table, ...] = ()


class Skipped(Struct, frozen=True):
    source: str
    skipped: str  #: the statement
