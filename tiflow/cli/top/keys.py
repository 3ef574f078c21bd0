"""What each key does to the state. A key is a character, or a name such as "enter"."""

import sys

from msgspec.structs import replace

from tiflow.cli.top import pages, tables
from tiflow.cli.top.screen import body_lines, first_row
from tiflow.cli.top.state import VIEWS, Order, Page, State, Verb, ended_tasks, with_listing, with_message, with_page
from tiflow.cli.top.text import plural
from tiflow.views.overview import Problem
from tiflow.views.records import ExecutorInfo, JobInfo

TYPED_ABOVE = 100  #: running tasks above which their number must be typed to cancel them
TYPED_CHARS_MAX, SIDEWAYS_CELLS = 200, 20
JOB_VERBS: dict[str, Verb] = {"c": "cancel", "p": "pause", "r": "resume"}
EXECUTOR_VERBS: dict[str, Verb] = {"d": "drain", "u": "undrain"}


def press(state: State, key: str) -> State:
    state = with_message(state, "")
    if state.asking:
        return _answer(state, state.asking, key)
    if state.filtering:
        return _filter(state, key)
    if (step := _step(state, key)) is not None:
        return _scroll(state, state.page, step) if state.page else move(state, step)
    match key:
        case "q":
            return replace(state, done=True)
        case "?":
            return _back(state) if state.page and state.page.kind == "help" else _open(state, Page("help"))
        case "1" | "2" | "3":
            return replace(state, view=VIEWS[int(key) - 1], pages=())
        case "tab":
            return replace(state, view=VIEWS[(VIEWS.index(state.view) + 1) % len(VIEWS)], pages=())
        case "escape":
            return _back(state) if state.page else with_listing(state, filter="")
        case _ if state.page and state.page.kind == "log":
            return _in_log(state, state.page, key)
        case "/" if not state.page:
            return replace(state, filtering=True)
        case "s" if not state.page:
            return _from_top(state, sort=state.listing.sort + 1, reverse=False)
        case "S" if not state.page:
            return _from_top(state, reverse=not state.listing.reverse)
    return _on_target(state, key)


def move(state: State, step: int) -> State:
    """Move the cursor, and fix it to the row that it is on."""
    if not (items := tables.rows(state)):
        return state
    index = max(0, min(tables.cursor(state, items) + step, len(items) - 1))
    selected = tables.TABLES[state.view].key(items[index])
    return with_listing(state, selected=selected, index=index, top=first_row(state, index, len(items)))


def _step(state: State, key: str) -> int | None:
    if key in ("pagedown", " ", "pageup"):
        return body_lines(state) * (-1 if key == "pageup" else 1)
    far = sys.maxsize
    return {"j": 1, "down": 1, "k": -1, "up": -1, "g": -far, "home": -far, "G": far, "end": far}.get(key)


def _scroll(state: State, page: Page, step: int) -> State:
    last = max(0, pages.length(state, page) - body_lines(state))
    top = max(0, min(last, (last if page.top is None else min(page.top, last)) + step))
    return with_page(state, top=None if page.kind == "log" and top == last else top)


def _open(state: State, page: Page) -> State:
    return replace(state, pages=(*state.pages, page))


def _back(state: State) -> State:
    return replace(state, pages=state.pages[:-1])


def _from_top(state: State, **changes: object) -> State:
    return with_listing(state, selected="", index=0, top=0, **changes)


def _edited(text: str, key: str) -> str:
    if key == "backspace":
        return text[:-1]
    return (text + key)[:TYPED_CHARS_MAX] if len(key) == 1 and key.isprintable() else text


def _filter(state: State, key: str) -> State:
    if key in ("enter", "up", "down"):
        return replace(state, filtering=False)
    if key == "escape":
        return replace(with_listing(state, filter=""), filtering=False)
    return _from_top(state, filter=_edited(state.listing.filter, key))


def _in_log(state: State, page: Page, key: str) -> State:
    if key in ("left", "right"):
        return with_page(state, left=max(0, page.left + SIDEWAYS_CELLS * (1 if key == "right" else -1)))
    if key in ("n", "N") and page.task and page.job:
        group, index = page.task
        total = sum(one.total for one in page.job.groups if one.name == group) or 1
        task = group, (index + (1 if key == "n" else -1)) % total
        return state if task == page.task else with_page(state, task=task, log=b"", top=None, status="")
    return state


def _target(state: State) -> JobInfo | ExecutorInfo | Problem | None:
    """Return what the user is looking at."""
    if page := state.page:
        return pages.executor_named(state, page.name) if page.kind == "executor" else page.job
    items = tables.rows(state)
    return items[tables.cursor(state, items)] if items else None


def _on_target(state: State, key: str) -> State:
    match target := _target(state):
        case JobInfo() if key in JOB_VERBS:
            return _ask_about_job(state, target, JOB_VERBS[key])
        case ExecutorInfo() if key in EXECUTOR_VERBS:
            return _ask_about_executor(state, target, EXECUTOR_VERBS[key])
        case JobInfo(id=name) | Problem(kind="job", name=name):
            if key == "l":
                return _open(state, Page("log", name, top=None))
            if key == "enter" and not state.page:
                return _open(state, Page("job", name, job=target if isinstance(target, JobInfo) else None))
        case ExecutorInfo(name=name) | Problem(kind="executor", name=name) if key == "enter" and not state.page:
            return _open(state, Page("executor", name))
    return state


def _ask_about_job(state: State, job: JobInfo, verb: Verb) -> State:
    paused = job.state in ("pausing", "paused")
    if job.ended or job.state == "canceling" or (verb != "cancel" and paused != (verb == "resume")):
        return with_message(state, f"cannot {verb} job {job.id}: it is {job.state}", failed=True)
    running, waiting = plural(job.running, "running task"), job.total - ended_tasks(job) - job.running
    effect = {
        "cancel": f"This stops {running} and drops {waiting:,} waiting.",
        "pause": f"This stops {running}."
        if job.long_running
        else f"This holds back {plural(waiting, 'waiting task')} and lets {job.running:,} running finish.",
        "resume": f"This lets {plural(waiting, 'waiting task')} start.",
    }[verb]
    if job.durable:  # its future steps are unknown
        effect = "It continues." if verb == "resume" else "It begins no further steps."
    answer = str(job.running) if verb == "cancel" and job.running > TYPED_ABOVE else "y"
    question = f"{verb.capitalize()} job {job.id}? {effect}"
    return replace(state, asking=Order(verb, job.id, job.uid, question, answer), typed="")


def _ask_about_executor(state: State, one: ExecutorInfo, verb: Verb) -> State:
    if one.drain == (verb == "drain"):
        problem = "already drained" if one.drain else "not drained"
        return with_message(state, f"cannot {verb} executor {one.name}: it is {problem}", failed=True)
    slots, running = plural(one.slots, "slot"), plural(one.running, "task")
    effect = f"takes {slots} out of use; {running} on it may finish" if verb == "drain" else f"puts {slots} to use"
    question = f"{verb.capitalize()} executor {one.name}? This {effect}."
    return replace(state, asking=Order(verb, one.name, 0, question), typed="")


def _answer(state: State, order: Order, key: str) -> State:
    if order.answer != "y" and (key.isdigit() or key == "backspace"):
        return replace(state, typed=_edited(state.typed, key))
    state = replace(state, asking=None)
    if order.answer != (state.typed if key == "enter" else key.lower()):
        return with_message(state, "not confirmed; nothing has changed")
    return with_message(replace(state, confirmed=order), f"{order.verb} {order.name}: waiting for the masters…")
