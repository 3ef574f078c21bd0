"""A function of a script is pickled and loaded once, and still each call sees the values of its submission."""

import sys
from types import ModuleType

import pytest

from tiflow.exec.worker.calls import Calls
from tiflow.python import calls
from tiflow.python.pickling import pickler, script
from tiflow.python.pickling.constant_functions import snapshot_of

SCRIPT = """
import math, sys, tiflow
from os.path import basename
FACTOR, NAMES = 1, ("a", ("b",))

def helper(x=1, *, y=2):
    return [FACTOR for _ in NAMES], x, y, vars(helper)

@tiflow.task(env={"A": "1"})
def task(x: list[int] | None = None):
    return repr((helper(), math.pi, basename("a/b"), len("ab"), task.explicit_options))
"""


class Processes:
    """A client and a worker, which take turns as `__main__`."""

    def __init__(self, monkeypatch, source):
        self.client, self.worker = ModuleType("__main__"), script.Main()
        self.calls = Calls(lambda: "")
        monkeypatch.setitem(sys.modules, "__main__", self.client)
        monkeypatch.setattr(script, "_earlier_call_goes_on", lambda: False)  # other tests may have left threads
        self.execute(source)
        pickler.dumps(self.client.task)  # imports what pickling needs

    def execute(self, source):
        exec(source, vars(self.client))

    def pickled(self):
        return calls.PickledFunction(self.client.task, None).pickled

    def run(self, pickled, *args, resets=True):
        sys.modules["__main__"] = self.worker
        try:
            if resets:
                self.calls.begin()
            function = self.calls._function(pickled, script.Loader())
            return function, function(*args)
        finally:
            sys.modules["__main__"] = self.client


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
        ("", "task.explicit_options['env']['A'] = '2'"),
        ("FACTOR = ([],)", "FACTOR[0].append(5)"),
        ("class Config: x = 1\ndef helper(): return Config.x", "Config.x = 2"),
        ("helper = (lambda x: lambda: x)(1)", "helper.__closure__[0].cell_contents = 2"),
        ("def helper(): return globals()['FACTOR']", "FACTOR = 2"),
        ("def helper(): return eval('FACTOR')", "FACTOR = 2"),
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


@pytest.mark.parametrize(
    "body",
    [
        "global FACTOR; FACTOR += 1; return FACTOR",
        "helper.count = getattr(helper, 'count', 0) + 1; return helper.count",
        "helper.__defaults__ = (helper()[1] + 1,); return helper()[1]",
        "global len; value = len('a'); len = str; return value",
        "SEEN.append(1); return len(SEEN)",
    ],
)
def test_a_call_does_not_see_what_an_earlier_call_has_changed(monkeypatch, body):
    processes = Processes(monkeypatch, f"{SCRIPT}SEEN = []\ndef task(): {body}")
    pickled = processes.pickled()

    assert len({processes.run(pickled)[1] for _ in range(3)}) == 1


REMEMBERS = """
def task(customer):
    global FIRST
    try:
        return FIRST
    except NameError:
        FIRST = customer
        return FIRST
"""


def test_a_global_that_the_steps_of_a_workflow_share_does_not_reach_another_job(monkeypatch):
    processes = Processes(monkeypatch, REMEMBERS)
    pickled = processes.pickled()
    processes.run(pickled, "ada")
    processes.run(pickled, "ada", resets=False)  # as for a further step of the same workflow

    assert processes.run(pickled, "bob")[1] == "bob"


def test_a_large_constant_gets_no_snapshot(monkeypatch):
    processes = Processes(monkeypatch, f"{SCRIPT}NAMES = tuple(range(1_000))")

    assert snapshot_of(processes.client.task) is None
