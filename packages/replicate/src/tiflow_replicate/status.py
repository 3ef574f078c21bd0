"""What a `replicate` job shows: from the state in the target, and from the statuses of its workers."""

from collections.abc import Mapping
from typing import Any, Literal

from msgspec import Struct, json, msgpack

from tiflow.framework import STATUS_BYTES_MAX, WorkerView
from tiflow_replicate.config import Config
from tiflow_replicate.database import show_table
from tiflow_replicate.members import REPORT_S, Rate
from tiflow_replicate.problems import Problem, describe
from tiflow_replicate.state import State

TABLES_MAX = 10_000  #: in an answer


class Overview(Struct, frozen=True):
    """The state at one moment; by default, before it is known."""

    owner: str = ""
    phase: Literal["prechecks", "copying", "checking", "following"] = "prechecks"
    tables: dict[str, int] = {}  #: their number, by source
    copied: int = 0  #: rows
    to_copy: int = 0  #: estimated, including those that are copied
    has_chunks: bool = False
    has_unchecked: bool = False  #: whether a table was copied since the last check
    check_number: int = 0  #: 0: there was none
    is_checking: bool = False
    repairs: bool = False
    checked: int = 0
    to_check: int = 0
    different: int = 0
    repaired: int = 0
    not_checked: int = 0  #: tables
    awaited: list[str] = []  #: schema changes that some shards have yet to make

    @property
    def copy_progress(self) -> float:
        return self.copied / max(self.to_copy, self.copied + 1) if self.phase in ("prechecks", "copying") else 1.0

    def check(self) -> dict[str, Any]:
        state = "running" if self.is_checking else "done"
        counts = {"rows": self.checked, "different": self.different, "repaired": self.repaired}
        return {"number": self.check_number, "state": state, "repair": self.repairs} | counts

    def result(self) -> dict[str, int]:
        """Return the result of a job that only copies."""
        check = {"different": self.different, "repaired": self.repaired} if self.check_number else {}
        return {"tables": sum(self.tables.values()), "rows": self.copied} | check


def read_overview(state: State) -> Overview:
    # in this order, so that work is seen in a later query when it has left an earlier one
    owner, number, repairs = state.rows("SELECT owner, check_number, check_repairs FROM job")[0]
    is_discovering, copying, checking = state.is_discovering(), state.open_tables("copy"), state.open_tables("check")
    sources = state.rows(
        "SELECT source, COUNT(*), SUM(rows_copied), SUM(GREATEST(rows_copied, IF(id IN %s, rows_estimated, 0))) "
        "FROM `tables` WHERE source IN %s GROUP BY source",
        *([0, *copying], state.source_ids),
    )
    sums = "SUM(rows_checked), SUM(rows_estimated), SUM(different), SUM(repaired), SUM(skipped <> '')"
    checked, to_check, different, repaired, skipped = (
        int(n or 0) for n in state.rows(f"SELECT {sums} FROM checks")[0]
    )
    awaited = state.rows(
        "SELECT MIN(statement), COUNT(*), MIN(CONCAT(source_schema, '.', source_table, ' of ', source)) FROM awaited "
        "JOIN `tables` ON id = table_id GROUP BY digest LIMIT 5"
    )
    return Overview(
        owner=owner,
        phase="copying" if is_discovering or copying else "checking" if checking else "following",
        tables={row[0]: row[1] for row in sources},
        copied=sum(int(row[2]) for row in sources),
        to_copy=sum(int(row[3]) for row in sources),
        has_chunks=bool(copying or checking),
        has_unchecked=bool(state.tables("unchecked")),
        check_number=number,
        is_checking=bool(checking),
        repairs=bool(repairs),
        checked=checked,
        to_check=to_check,
        different=different,
        repaired=repaired,
        not_checked=skipped,
        awaited=[
            f"{first}{f' and {count - 1} more shards' * (count > 1)} did not yet follow: {statement[:200]}"
            for statement, count, first in awaited
        ],
    )


def tables_of(state: State) -> list[dict[str, Any]]:
    copying = state.open_tables("copy")
    rows = {row[0]: row[1:] for row in state.rows("SELECT id, rows_copied, rows_estimated FROM `tables`")}
    return [
        {
            "source": table.source,
            "table": show_table(table.name),
            "target": show_table(table.target),
            "state": "copying" if table.id in copying else "following",
            "rows_copied": rows[table.id][0],
            "rows_estimated": max(rows[table.id]) if table.id in copying else rows[table.id][0],
        }
        for table in state.tables()[:TABLES_MAX]
        if table.id in rows
    ]


def check_of(state: State) -> dict[str, Any] | None:
    """Return the last check with its tables, those that differ first; None: there was none."""
    overview = read_overview(state)
    tables = state.rows(
        "SELECT name, rows_checked, different, repaired, skipped, examples FROM checks "
        f"ORDER BY different = 0, name LIMIT {TABLES_MAX}"
    )
    names = ("table", "rows", "different", "repaired", "skipped")
    listed = [dict(zip(names, row, strict=False), keys=json.decode(row[-1])) for row in tables]
    return overview.check() | {"tables": listed} if overview.check_number else None


class Summary:
    """Makes the status of the job master. Times are seconds of a monotonic clock."""

    def __init__(self, config: Config, job_id: str, warnings: list[str]) -> None:
        self._config, self._job_id = config, job_id
        self.warnings = warnings  #: of the prechecks
        self._lags: dict[str, tuple[float, float]] = {}  #: by worker: the last known lag, and when it was that
        self._rates = {"copying": Rate(window_s=15), "checking": Rate(window_s=15)}
        self._last_error: dict[str, Any] = {}

    def see_status(self, worker: WorkerView, now_s: float) -> None:
        if worker.status.get("lag_s") is not None:
            self._lags[worker.name] = worker.status["lag_s"], now_s

    def status(
        self, overview: Overview, workers: Mapping[str, WorkerView], problem: Problem, now_s: float
    ) -> dict[str, Any]:
        ids = [source.source_id for source in self._config.mysql_instances]
        sources = {one: self._source(workers.get(f"follow-{one}"), overview.tables.get(one, 0), now_s) for one in ids}
        lags = [one["lag_s"] for one in sources.values()]
        status: dict[str, Any] = {
            "phase": overview.phase,
            "lag_s": None if None in lags else max(lags),
            "rows_per_s": round(sum(one["rows_per_s"] for one in sources.values()), 1),
            "copy_rows_per_s": 0.0,
            "sources": sources,
            "warnings": [*self.warnings, *overview.awaited],
        }
        speed = f"{status['rows_per_s']:,.0f} changes/s"
        if overview.phase in self._rates:
            is_copying = overview.phase == "copying"
            done, total = (overview.copied, overview.to_copy) if is_copying else (overview.checked, overview.to_check)
            rate, total = self._rates[overview.phase].update(done, now_s), max(total, done)
            left_s = round((total - done) / rate, 1) if rate and total > done else None
            status["progress"] = {
                "done": done,
                "total": total,
                "unit": "rows",
                "label": overview.phase,
                "left_s": left_s,
            }
            status["copy_rows_per_s"], speed = round(rate * is_copying, 1), f"{rate:,.0f} rows/s"
        if overview.check_number:
            status["check"] = overview.check()
        if unrepaired := overview.different - overview.repaired:
            status["warnings"].append(
                f"check {overview.check_number} has found {unrepaired:,} rows that differ; "
                f"run `tiflow replicate check {self._job_id} --repair`"
            )
        if overview.not_checked:
            status["warnings"].append(f"tables that filters keep from being checked: {overview.not_checked}")
        status |= self._errors(workers, problem)
        if "waiting" in status and "progress" in status:
            status["progress"]["left_s"] = None
        count = sum(overview.tables.values())
        verb = "" if "progress" in status else "waiting with " if "waiting" in status else "following "
        parts = [f"{verb}{count:,} table{'s' * (count != 1)}", speed]
        if status["lag_s"] is not None:
            parts.append(f"lag {status['lag_s']:.1f} s")
        return {"summary": "starting" if overview.phase == "prechecks" else "; ".join(parts)} | status

    def _source(self, worker: WorkerView | None, tables: int, now_s: float) -> dict[str, Any]:
        status, lag_s, is_fresh = worker.status if worker else {}, None, False
        if worker is not None and worker.name in self._lags:
            lag_s, age_s = self._lags[worker.name][0], now_s - self._lags[worker.name][1]
            is_fresh = age_s < 4 * REPORT_S
            lag_s = round(lag_s if is_fresh else lag_s + age_s, 2)  # a follower that is silent applies nothing
        rate = status.get("rows_per_s", 0.0) * is_fresh
        return {"position": status.get("position", ""), "lag_s": lag_s, "rows_per_s": rate, "tables": tables}

    def _errors(self, workers: Mapping[str, WorkerView], problem: Problem) -> dict[str, Any]:
        texts = {describe(problem.error): ""} if problem.error else {}
        errors = [self._last_error, problem.last]
        for name, worker in workers.items():
            source = f"source {name.removeprefix('follow-')}: " * name.startswith("follow-")
            for text in worker.status.get("waiting", []) if worker.state == "running" else []:
                texts.setdefault(text, source * (not text.startswith(("the source", "the target ("))))
            errors.append(worker.status.get("last_error", {}))
        self._last_error = last = max(errors, key=lambda one: one.get("time", 0))
        waiting = [prefix + text.replace("<job>", self._job_id) for text, prefix in texts.items()]
        found: dict[str, Any] = {"waiting": waiting} if waiting else {}
        return found | (
            {"last_error": last | {"message": last["message"].replace("<job>", self._job_id)}} if last else {}
        )


def shortened(status: dict[str, Any]) -> dict[str, Any]:
    """Return a status that is small enough to be reported. The route /status has all of it."""
    shorter = dict(status)
    for key in ("warnings", "sources", "last_error", "waiting"):
        if len(msgpack.encode(shorter)) > STATUS_BYTES_MAX and key in status:
            shorter[key] = status[key][:2] if isinstance(status[key], list) else {}
    return shorter
