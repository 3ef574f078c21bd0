"""What a `replicate` job shows: from the state in the target, and from the statuses of its workers."""

from collections.abc import Mapping
from typing import Any, Literal

from msgspec import Struct, msgpack

from tiflow.framework import STATUS_BYTES_MAX, WorkerView
from tiflow_replicate.config import Config
from tiflow_replicate.database import show_table
from tiflow_replicate.members import REPORT_S, Rate
from tiflow_replicate.problems import Problem, describe
from tiflow_replicate.state import State, Table
from tiflow_replicate.user_requests import Request, left_out_notes, read_request
from tiflow_replicate.verification import IS_AWAITED, IS_RUNNING, TABLES_MAX

TEXTS_MAX = 10  #: the most messages of each kind about individual tables


class Overview(Struct, frozen=True):
    """The state at one moment; by default, before it is known."""

    phase: Literal["prechecks", "copying", "checking", "following"] = "prechecks"
    tables: dict[str, int] = {}  #: the number of tables, by source
    verified: int = 0  #: tables
    copied: int = 0  #: rows
    to_copy: int = 0  #: estimated rows, including rows already copied
    checked: int = 0  #: rows, by the checks that are running
    to_check: int = 0
    different: int = 0  #: rows that the last checks of their tables have left different
    repaired: int = 0  #: rows, by all checks
    request: Request | None = None
    problems: list[str] = []  #: problems with tables that need a user's action
    warnings: list[str] = []

    @property
    def copy_progress(self) -> float:
        return self.copied / max(self.to_copy, self.copied + 1) if self.phase in ("prechecks", "copying") else 1.0

    @property
    def is_cut_over(self) -> bool:
        return self.request is not None and self.request.switches and self.request.passed

    def result(self) -> dict[str, int]:
        """Return the result of a job that ends."""
        return {"tables": sum(self.tables.values()), "rows": self.copied, "repaired": self.repaired}


def read_overview(state: State) -> Overview:
    with state.snapshot():  # work moves from one table of the state to another
        return _read_overview(state)


def _read_overview(state: State) -> Overview:
    request, copying = read_request(state), state.copying()
    sources = state.rows(
        "SELECT source, COUNT(*), SUM(verified AND problem = ''), SUM(rows_repaired), SUM(rows_copied), "
        "SUM(GREATEST(rows_copied, IF(id IN %s, rows_estimated, 0))) "
        "FROM `tables` WHERE source IN %s GROUP BY source",
        *([0, *copying], state.source_ids),
    )
    verified, repaired, copied, to_copy = (sum(int(row[at]) for row in sources) for at in range(2, 6))
    sums = state.rows(
        "SELECT SUM(rows_checked * is_counted), SUM(rows_estimated * is_counted), "
        "SUM((different - repaired) * is_done) "
        "FROM (SELECT *, is_open OR %s AS is_counted, NOT is_open AS is_done FROM checks) AS c "
        "WHERE id IN (SELECT check_id FROM `tables`)",
        request is not None and request.stage == "checking",
    )
    checked, to_check, different = (int(number or 0) for number in sums[0])
    is_starting = state.rows("SELECT 1 FROM sources WHERE answered = 0 AND source IN %s", state.source_ids)
    is_requested = request is not None and request.stage != "done"
    phase: Any = "following"
    if is_starting or copying or state.has_tables("status <> 'followed' AND compare <> ''"):
        phase = "copying"
    elif is_requested or state.has_tables(f"compare <> '' OR {IS_RUNNING} OR {IS_AWAITED}"):
        phase = "checking"
    problems = _texts(state, "problem", "problem <> ''")
    problems += _texts(state, "verdict", "verdict <> '' AND NOT (keyless AND keeps_rows)")
    return Overview(
        phase=phase,
        tables={row[0]: row[1] for row in sources},
        verified=verified,
        copied=copied,
        to_copy=to_copy,
        checked=checked,
        to_check=to_check,
        different=different,
        repaired=repaired,
        request=request,
        problems=problems,
        warnings=_warnings(state),
    )


def _texts(state: State, expression: str, condition: str) -> list[str]:
    query = f"SELECT DISTINCT {expression} FROM `tables` WHERE source IN %s AND {condition} LIMIT {TEXTS_MAX}"
    return [text for (text,) in state.rows(query, state.source_ids)]


def _warnings(state: State) -> list[str]:
    warnings = _texts(state, "warning", "warning <> ''")
    name = "source_schema, '.', source_table"
    warnings += _texts(state, f"CONCAT({name}, ' is set aside: ', doubt)", "status = 'aside'")
    is_doubted = "status = 'followed' AND doubts > 0 AND doubt <> '' AND NOT keyless"
    warnings += _texts(state, f"CONCAT({name}, ' may differ until it is checked; reason: ', doubt)", is_doubted)
    awaited = state.rows(
        f"SELECT MIN(statement), COUNT(*), MIN(CONCAT({name}, ' of ', source)) FROM awaited "
        "JOIN `tables` ON id = table_id GROUP BY digest LIMIT 5"
    )
    for statement, count, first in awaited:
        shards = first if count == 1 else f"{first} and {count - 1} more shards"
        warnings.append(f"{shards} did not yet run: {statement[:200]}")
    return warnings + left_out_notes(state)


def tables_of(state: State) -> list[dict[str, Any]]:
    copying = state.copying()
    query = "SELECT id, rows_copied, rows_estimated, rows_repaired FROM `tables`"
    rows = {row[0]: row[1:] for row in state.rows(query)}
    return [
        {
            "source": table.source,
            "table": show_table((table.name[0], table.name[1] or "*")),
            "target": show_table(table.target),
            "state": "copying" if table.id in copying else _state_of(table),
            "rows_copied": rows[table.id][0],
            "rows_estimated": max(rows[table.id][:2]) if table.id in copying else rows[table.id][0],
            "rows_repaired": rows[table.id][2],
        }
        for table in state.tables()[:TABLES_MAX]
        if table.id in rows
    ]


def _state_of(table: Table) -> str:
    if table.problem:
        return "stopped"
    if table.status == "new":
        return "new"
    if table.status == "aside" or table.keyless:
        return "set aside"
    if table.doubt:
        return "checking"
    if table.verdict:
        return "different"
    return "verified" if table.verified else "following"


class Summary:
    """Makes the status of the job master. Times are seconds of a monotonic clock."""

    def __init__(self, config: Config, job_id: str, warnings: list[str]) -> None:
        self._config, self._job_id = config, job_id
        self.warnings = warnings  #: from the prechecks
        self._lags: dict[str, tuple[float, float]] = {}  #: by worker: the last known lag, and when it was measured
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
            "can_skip": any("stopped_at" in worker.status for worker in workers.values()),
            "verified_tables": overview.verified,
            "repaired_rows": overview.repaired,
            "warnings": [text.replace("<job>", self._job_id) for text in (*overview.warnings, *self.warnings)],
        }
        speed = f"{status['rows_per_s']:,.0f} changes/s"
        if overview.phase == "copying" or overview.to_check:
            is_copying = overview.phase == "copying"
            done, total = (overview.copied, overview.to_copy) if is_copying else (overview.checked, overview.to_check)
            rate, total = self._rates["copying" if is_copying else "checking"].update(done, now_s), max(total, done)
            left_s = round((total - done) / rate, 1) if rate and total > done else None
            status["progress"] = {
                "done": done,
                "total": total,
                "unit": "rows",
                "label": overview.phase,
                "left_s": left_s,
            }
            status["copy_rows_per_s"], speed = round(rate * is_copying, 1), f"{rate:,.0f} rows/s"
        if overview.request is not None:
            status["check"] = overview.request.summary()
        status |= self._errors(workers, problem, overview)
        if "waiting" in status and "progress" in status:
            status["progress"]["left_s"] = None
        count = sum(overview.tables.values())
        verb = "" if "progress" in status or "waiting" in status else "following "
        noun = "table" if count == 1 else "tables"
        parts = [f"{verb}{count:,} {noun}", speed]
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

    def _errors(self, workers: Mapping[str, WorkerView], problem: Problem, overview: Overview) -> dict[str, Any]:
        texts = {describe(problem.error): ""} if problem.error else {}
        errors = [self._last_error, problem.last]
        for name, worker in workers.items():
            source = ""
            if name.startswith("follow-"):
                source = f"source {name.removeprefix('follow-')}: "
            for text in worker.status.get("waiting", []) if worker.state == "running" else []:
                names_server = text.startswith(("the source", "the target ("))
                texts.setdefault(text, "" if names_server else source)
            errors.append(worker.status.get("last_error", {}))
        texts |= dict.fromkeys(overview.problems, "")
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
