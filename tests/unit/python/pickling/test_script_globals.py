"""A worker process loads a function and its globals once, and again when the script has changed them."""

import gc
import sys
import threading
import weakref
from functools import partial
from types import ModuleType, SimpleNamespace

import pytest

from tiflow.exec.worker.loading import calls as worker_calls
from tiflow.python import calls, error_hints, running
from tiflow.python.encoding import call_item
from tiflow.python.pickling import classes, pickler, script
from tiflow.python.pickling.constant_functions import snapshot_of
from tiflow.spec.model import INLINE_BYTES_MAX, Python

SCRIPT = """
import math, sys, tiflow
from os.path import basename
FACTOR, NAMES = 1, ("a", ("b",))

def helper(x=1, *, y=2):
    return [FACTOR for _ in NAMES], x, y, vars(helper)

@tiflow.task(env={"A": "1"})
def task(x: list[int] | None = None):
    return repr((helper(), math.pi, basename("a/b"), len("ab"), task._explicit_options))
"""


class Processes:
    """A client and a worker, which take turns as `__main__`."""

    def __init__(self, monkeypatch, source):
        self.client, self.worker = ModuleType("__main__"), script.Main()
        self.calls = worker_calls.Calls(lambda: "")
        self.classes = {}  #: of the worker, which must not find the client's classes in this process
        monkeypatch.setattr(self.calls, "_prepare", lambda _: None)
        monkeypatch.setattr(script, "_of_process", script.Copy())
        monkeypatch.setitem(sys.modules, "__main__", self.client)
        monkeypatch.setattr(script, "_earlier_call_goes_on", lambda: False)  # other tests may have left threads
        self.execute(source)
        pickler.dumps(self.client.task)  # imports what pickling needs

    def execute(self, source):
        exec(source, vars(self.client))

    def pickled(self):
        return calls.PickledFunction(self.client.task, None).pickled

    def run(self, pickled, arguments=None):
        item = arguments and call_item(0, arguments)
        sys.modules["__main__"] = self.worker
        token = classes.own_classes.set(self.classes)
        try:
            self.calls.begin()
            function, loaded = self.calls.find(Python("", functions=(pickled,)), item)
            args, kwargs = loaded or ((), {})
            return function, self.calls.with_own_globals(partial(function, **kwargs))(*args)
        finally:
            classes.own_classes.reset(token)
            sys.modules["__main__"] = self.client

    def call(self, source):
        """Evaluate a function and its arguments in the client, and call the function in the worker."""
        function, *args = eval(f"[{source}]", vars(self.client))
        pickled = calls.PickledFunction(function, SimpleNamespace(inline_bytes=INLINE_BYTES_MAX))
        return self.run(pickled.pickled, pickled.dump_arguments(tuple(args), {}))[1]


def test_an_unchanged_function_is_pickled_and_loaded_once(monkeypatch):
    processes = Processes(monkeypatch, SCRIPT)
    processes.client.task()
    pickled = processes.pickled()
    processes.execute("unrelated = []")

    assert processes.pickled() is pickled
    assert processes.run(pickled) == processes.run(pickled)


@pytest.mark.parametrize(
    ("setup", "change"),
    [
        ("", "FACTOR = 2"),
        ("", "FACTOR = True"),
        ("", "len = str"),
        ("len = str", "del len"),
        ("", "basename = str"),
        ("", "def helper(): return 0"),
        ("", "helper.__code__ = (lambda x, *, y: 0).__code__"),
        ("", "helper.__defaults__ = (5,)"),
        ("", "helper.__kwdefaults__['y'] = 5"),
        ("", "helper.note = 5"),
        ("helper.notes = [[]]", "helper.notes[0].append(5)"),
        ("", "task._explicit_options['env']['A'] = '2'"),
        ("FACTOR = ([],)", "FACTOR[0].append(5)"),
        ("class Config: x = 1\ndef helper(): return Config.x", "Config.x = 2"),
        ("helper = (lambda x: lambda: x)(1)", "helper.__closure__[0].cell_contents = 2"),
    ],
)
def test_each_call_sees_the_script_as_it_was_at_its_submission(monkeypatch, setup, change):
    processes = Processes(monkeypatch, SCRIPT + setup)
    before = processes.client.task(), processes.pickled()
    processes.execute(change)
    after = processes.client.task(), processes.pickled()

    assert before[0] != after[0]
    for value, pickled in (before, after, before, after):
        assert processes.run(pickled)[1] == value


STATEFUL = """
import dataclasses, datetime, functools, pickle, sys, typing
SEEN, STEP, DAY = [], 1, datetime.date(2026, 1, 1)
NESTED = {"seen": SEEN}

def task(*_):
    SEEN.append(DAY)
    return len(SEEN) * STEP

def length(): return len(SEEN)
def through_alias(): return NESTED["seen"] is SEEN

@dataclasses.dataclass
class Row:
    size: "Size" = 0
    def length(self): return len(SEEN)

class Counter:
    own = of_class = 0
    def __call__(self, *_):
        self.own += 1
        return self.own
    def count(self): return self()
    def count_in_class(self):
        Counter.of_class += 1
        return Counter.of_class

def make_closure():
    count = 0
    def closure():
        nonlocal count
        count += 1
        return count
    return closure

Size = int
counter, closure, bound = Counter(), make_closure(), functools.partial(lambda own: own.append(1) or len(own), [])
"""


@pytest.mark.parametrize(
    "call",
    [
        "task",
        "task, Row()",
        "task, DAY",
        "lambda: task()",
        "functools.partial(task, object())",
        "counter",
        "counter, Counter()",
        "counter.count",
        "functools.partial(counter, 1)",
        "Counter().count_in_class",
        "closure",
    ],
)
def test_the_changes_of_a_call_stay_in_its_process(monkeypatch, call):
    processes = Processes(monkeypatch, STATEFUL)
    counts = []
    for _ in range(3):
        counts.append(processes.call(call))
        processes.call("lambda row: row.length(), Row()")

    assert counts == [1, 2, 3]


@pytest.mark.parametrize(
    "call", ["Counter()", "Counter().count", "make_closure()", "Counter.count, counter", "bound"]
)
def test_equal_callables_and_arguments_share_no_state(monkeypatch, call):
    processes = Processes(monkeypatch, STATEFUL)

    assert [processes.call(call) for _ in range(3)] == [1, 1, 1]


def test_functions_share_a_global_until_the_script_changes_one(monkeypatch):
    processes = Processes(monkeypatch, STATEFUL)
    assert [processes.call(call) for call in ("task", "length", "Row.length, Row()", "task")] == [1, 1, 1, 2]

    processes.execute("STEP = 10")
    assert [processes.call(call) for call in ("task", "length")] == [10, 1]
    processes.execute("SEEN += [0] * 5")
    assert [processes.call(call) for call in ("length", "task")] == [5, 60]


def test_objects_that_are_one_in_the_script_are_one_in_the_worker(monkeypatch):
    processes = Processes(monkeypatch, STATEFUL)
    for call in ("through_alias", "lambda seen: seen is SEEN, SEEN", "lambda seen=SEEN: seen is SEEN"):
        processes.execute("STEP += 1")
        processes.call("task")
        assert processes.call(call)

    assert [processes.call(call) for call in ("through_alias", "task", "through_alias", "task")][1::2] == [4, 8]
    processes.execute("NESTED = {'seen': []}")
    assert not processes.call("through_alias")


@pytest.mark.parametrize("call", ["lambda: (STEP, BOX)[1]", "functools.partial(lambda box: box, Counter())"])
def test_a_worker_frees_what_the_script_has_replaced(monkeypatch, call):
    processes = Processes(monkeypatch, f"{STATEFUL}BOX = Counter()")
    loaded = []
    for _ in range(100):
        processes.execute("STEP += 1")
        loaded.append(weakref.ref(processes.call(call)))
    gc.collect()

    assert sum(one() is not None for one in loaded) <= worker_calls.FUNCTIONS_MAX


@pytest.mark.parametrize(
    "lookup",
    [
        "eval('STEP')",
        "globals().get('STEP')",
        "getattr(sys.modules[__name__], 'STEP', None)",
        "typing.get_type_hints(Row)",
        "pickle.loads(b'c__main__' + bytes([10]) + b'Counter' + bytes([10]) + b'.')",
    ],
)
def test_a_lookup_by_a_string_fails_with_a_remedy(monkeypatch, lookup):
    processes = Processes(monkeypatch, STATEFUL)
    monkeypatch.setattr(running, "task_spec", True)
    processes.call("lambda: (STEP, Size, Counter)")
    processes.execute("STEP = 2")

    with pytest.raises((NameError, RuntimeError)) as raised:
        processes.call(f"lambda: {lookup}")

    assert "name the global in the function" in str(raised.value) + error_hints.add_note(raised.value)
    if "globals" not in lookup:
        assert processes.call(f"lambda: (STEP, Size, Counter) and {lookup}")


def test_a_fetched_value_and_a_thread_keep_the_globals_of_other_calls(monkeypatch):
    processes = Processes(monkeypatch, STATEFUL)
    processes.call("task")
    row = pickler.dumps(processes.client.Row())
    assert processes.call(f"lambda: pickle.loads({row}).length()") == 1

    entered, done = threading.Event(), threading.Event()
    wait = eval("lambda entered, done: entered.set() or done.wait()", vars(processes.worker))
    thread = threading.Thread(target=wait, args=(entered, done), daemon=True)
    thread.start()
    entered.wait()
    try:
        assert processes.call("lambda: eval('STEP')") == 1
    finally:
        done.set()
        thread.join()


def test_a_parser_does_not_take_withheld_arguments_for_none(monkeypatch):
    processes = Processes(monkeypatch, f"{STATEFUL}import argparse")
    monkeypatch.setattr(sys, "argv", script.WithheldArguments(["script.py"]))

    with pytest.raises(RuntimeError, match=r"name sys\.argv in the function"):
        processes.call("lambda: argparse.ArgumentParser().parse_known_args()")
    sys.argv = ["script.py", "--fast"]
    pickled = calls.PickledFunction(eval("lambda: sys.argv[1:]", vars(processes.client)), None).pickled
    sys.argv = script.WithheldArguments(["script.py"])
    assert processes.run(pickled)[1] == ["--fast"]


def test_a_large_constant_gets_no_snapshot(monkeypatch):
    processes = Processes(monkeypatch, f"{SCRIPT}NAMES = tuple(range(1_000))")

    assert snapshot_of(processes.client.task) is None
