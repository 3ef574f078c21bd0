"""The pure part of `tiflow top`, and its orders."""

import sys
import threading
from functools import reduce
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tiflow.cli.cells import cut, width_of, wrap
from tiflow.cli.main import main
from tiflow.cli.top import fetch
from tiflow.cli.top.keys import move, press
from tiflow.cli.top.screen import render, report
from tiflow.cli.top.state import LOG_BYTES_MAX, Order, Snapshot, State, with_output, with_page, with_snapshot
from tiflow.cli.top.text import bar, in_ascii, plain
from tiflow.errors import Unavailable, escape
from tiflow.views.attempts import ErrorGroup, JobErrors
from tiflow.views.overview import ClusterOverview, Problem, Throughput
from tiflow.views.records import ExecutorInfo, GroupProgress, JobInfo, MasterInfo, MemberInfo, MetadataInfo

HOSTILE = "\x1b[2J\x1b]0;x\x07\x9b\x00\r\n\t\u202e\u200d 日本語😀e\u0301" * 3
KEYS = [
    *"jkgG123/sScprdulnNy?0 日",
    *("enter", "escape", "tab", "backspace", "left", "right", "pageup", "pagedown"),
]


def job(id: str, uid: int, running: int = 2, **fields: Any) -> JobInfo:
    groups = (GroupProgress("main", 1_000, succeeded=10, failed=1, running=running),)
    return JobInfo(id, uid, **{"state": "running", "type": "command", "groups": groups} | fields)


def overview(text: str = "", **fields: Any) -> ClusterOverview:
    problems = tuple(Problem(kind, "e1", "failed", text) for kind in ("job", "executor", "schedule", "new"))
    throughput = Throughput(0, 10_000, (None, 0, 70, 30), (None, 0, 0, 0), None)
    slots, masters = {"used": 3, "free": 1}, (MasterInfo("m1", role="leader"),)
    numbers = (100_000, problems, (), throughput, {"running": 2}, {"alive": 1}, slots, 5, MetadataInfo(), text)
    return replace(ClusterOverview(*numbers, masters=masters, answered_by="m1", stale=False, age_ms=0), **fields)


def showing(*jobs: JobInfo, state: State | None = None) -> State:
    return move(with_snapshot(state or State(width=100), Snapshot(overview(), jobs, ())), 0)


def keys(state: State, *pressed: str) -> State:
    return reduce(press, pressed, state)


def screen(state: State) -> str:
    return "\n".join(map(plain, render(state)))


@st.composite
def snapshots(draw: st.DrawFn) -> Snapshot:
    text = draw(st.just(HOSTILE) | st.text(max_size=20))
    members = (MemberInfo(text, "running", 1, text, error=text),)
    jobs = (
        job(text, 1, 500, waiting=(text,), labels={text: text}, project=text),
        job("b", 2, type=text, members=members, state="paused"),
        job("c", 3, groups=(), state="failed", error=text),
    )
    executor = ExecutorInfo("u", "e1", text, "alive", slots=0, running=9, trouble=text, capacity={"cpu": 0, text: 1})
    if draw(st.integers(0, 4)) == 0:
        return Snapshot(draw(st.sampled_from([None, overview(text, slots={})])), error=text or "down")
    return Snapshot(overview(text), jobs[draw(st.integers(0, 3)) :], (executor, replace(executor, name=text)))


sizes = st.tuples(st.integers(1, 140), st.integers(1, 40))


@pytest.mark.tier(2)
@settings(max_examples=30, deadline=None)
@given(snapshots(), sizes, st.lists(st.lists(st.sampled_from(KEYS), max_size=6) | snapshots() | sizes, max_size=12))
def test_each_frame_fits_and_is_harmless(first: Snapshot, size: tuple[int, int], steps: list[Any]) -> None:
    state = State()
    for step in (size, first, *steps, ["escape", "escape", "enter"], ["l"]):
        if isinstance(step, Snapshot):
            state = with_snapshot(replace(state, now_s=state.now_s + 1), step)
        else:
            state = keys(state, *step) if isinstance(step, list) else replace(state, width=step[0], height=step[1])
        if state.page:
            errors = JobErrors((ErrorGroup(HOSTILE, 1, {HOSTILE: 1}, HOSTILE, HOSTILE, 0),), 0)
            state = with_output(with_page(state, errors=errors, status=HOSTILE), HOSTILE.encode() + b"\xff")
        lines = render(state)
        assert len(lines) == state.height
        for line in lines + (report(state) if isinstance(step, Snapshot) else []):
            text, replaced = plain(line), plain(in_ascii(line))
            assert escape(text) == text
            assert replaced.isascii()
            assert len(replaced) == width_of(text) <= state.width


def test_text_is_measured_in_cells() -> None:
    assert cut("日本語e\u0301", 7) == "日本語e\u0301"
    assert cut("日本語", 4) == "日…"
    assert list(wrap("日本語 ab cd", 5)) == ["日本", "語", "ab cd"]
    assert [plain(bar([(done, "")], 1_000, 4)) for done in (0, 1, 999, 1_000)] == ["····", "■···", "■■■·", "■■■■"]


def test_an_order_is_for_the_job_that_was_named_although_the_list_has_changed() -> None:
    state = showing(job("new", 9), job("a", 1), job("b", 2), state=keys(showing(job("a", 1), job("b", 2)), "j"))
    state = showing(job("new", 9), state=keys(state, "c"))
    assert "Cancel job b? This stops 2 running tasks and drops 987 waiting. [y/N]" in screen(state)
    assert "Cancel job b?" in screen(replace(state, width=20, height=1))
    assert [keys(state, key).confirmed for key in ("n", "enter", "escape", "c")] == [None] * 4
    order = keys(state, "y").confirmed
    assert order is not None
    assert (order.verb, order.name, order.uid) == ("cancel", "b", 2)


def test_to_cancel_many_running_tasks_their_number_is_typed() -> None:
    state = keys(showing(job("a", 1, running=310)), "c")
    assert not keys(state, "y").confirmed
    assert not keys(state, *"31", "enter").confirmed
    assert keys(state, *"310", "enter").confirmed


def test_another_job_with_the_same_id_is_not_canceled() -> None:
    client, woken = Mock(), threading.Semaphore(0)
    client.overview.side_effect, client.get.return_value = Unavailable("down"), job("a", 7)
    fetcher, state = fetch.Fetcher(client, client, woken.release), State()
    fetcher.carry_out(Order("cancel", "a", 1, ""))
    while not state.message:
        state = fetcher.changes.get(timeout=60)(state)
    fetcher.close()
    assert "another job has its id" in state.message
    client.cancel.assert_not_called()


def test_filter_sort_and_rate() -> None:
    jobs = [job("job-10", 1, labels={"team": "red"}), job("job-9", 2, state="paused"), job("other", 3)]
    by_id = keys(showing(*jobs), *"/JOB", "enter", *"sssssss")
    assert [line[1:].split()[0] for line in screen(by_id).splitlines() if "job-" in line] == ["job-9", "job-10"]
    assert "other" not in screen(by_id)
    assert "1 of 3 jobs" in screen(keys(showing(*jobs), *"/running team=red"))
    later = job("a", 1, groups=(GroupProgress("main", 1_000, succeeded=111),))
    assert "50 tasks/s" in screen(keys(showing(later, state=replace(showing(job("a", 1)), now_s=2)), "enter"))


def test_an_outage_keeps_the_rows_and_shows_their_age() -> None:
    state = showing(job("nightly", 1))
    assert "healthy" in screen(state)
    assert "This view is 20s old" in screen(replace(state, now_s=20))  # the request hangs
    down = with_snapshot(replace(state, now_s=3), Snapshot(error="no master answered"))
    assert all(text in screen(down) for text in ("This view is 3s old: no master answered", "nightly"))
    assert not any(text in screen(down) for text in ("healthy", "leader m1"))
    assert "This view" not in screen(showing(state=down))


def test_a_log_that_is_scrolled_back_stays_in_place_while_it_grows() -> None:
    def lines(start: int, stop: int) -> bytes:
        return b"".join(b"line %d %s\n" % (number, b"x" * 1_000) for number in range(start, stop))

    state = keys(with_output(keys(showing(job("a", 1)), "l"), lines(0, 250)), "pageup")
    grown = with_output(state, lines(250, 300))
    assert screen(grown) == screen(state)
    assert len(grown.pages[-1].log) == LOG_BYTES_MAX
    assert "line 299" in screen(keys(grown, "G"))


def test_a_large_cluster_is_read_in_small_parts() -> None:
    client = Mock()
    client.overview.return_value = overview(jobs={"running": 100_000}, executors={"alive": 1_000})
    client.list.side_effect = lambda limit, state: [job(f"j{uid}", uid) for uid in range(limit)]
    assert len(fetch.snapshot(client, executors=False).jobs or ()) == 200
    assert client.list.call_count == 2
    client.executors.assert_not_called()


def test_a_python_without_curses_is_named(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "curses", None)
    monkeypatch.delitem(sys.modules, "tiflow.cli.top.terminal", raising=False)
    monkeypatch.setattr("tiflow.cli.top.is_live", lambda: True)
    monkeypatch.setattr(sys, "stdin", Mock())
    assert main(["top"]) == 5
    assert "was built without curses" in capsys.readouterr().err
