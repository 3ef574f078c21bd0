"""Slips that would let a workflow go on without the value, the signal or the time that it needs."""

import pytest

import tiflow
from tiflow.python import running


@tiflow.task
def is_paid(order=0):
    return False


def run(body: str, prefix: str = "") -> object:
    scope = {"tiflow": tiflow, "is_paid": is_paid, "timer": tiflow.timer, "__name__": "__main__"}
    exec(f"@tiflow.workflow\n{prefix}def refund():\n    {body}\n    return 'refunded'", scope)
    return scope["refund"].start().result()


SLIPS = [
    "if tiflow.signal('approve'): pass",
    "if tiflow.signal('decision') == 'reject': return",
    "if tiflow.signal('decision') != 'approve': pass",
    "if tiflow.signal('approve') == False: return",
    "if tiflow.signal('amount') == 0: return",
    "if is_paid.submit() == 'fraud': return",
    "if is_paid.start() in ('fraud', 'late'): return",
    "if is_paid.submit() == []: return",
    "if is_paid.submit(): pass",
    "if is_paid.start(): pass",
    "if all(is_paid.map([1, 2])): pass",
    "tiflow.signal('approve')",
    "tiflow.signal(\n        tiflow.Signal('approve', bool)\n    )",
    "tiflow.request('price')",
    "timer('3d')",
]


@pytest.mark.parametrize("prefix", ["", "async "])
@pytest.mark.parametrize("slip", SLIPS)
def test_a_slip_fails_the_run(tiflow_eager, slip: str, prefix: str):
    with pytest.raises(TypeError, match=r"\.result\(\)"):
        run(slip, prefix)


@pytest.mark.parametrize("slip", SLIPS)
def test_a_stored_version_keeps_its_behavior(tiflow_eager, monkeypatch, slip: str):
    monkeypatch.setattr(running, "follows", lambda rule: False)

    assert run(slip) == "refunded"


@pytest.mark.parametrize(
    "body",
    [
        "[].extend(map(tiflow.signal, ['a', 'b']))",
        "tiflow.wait([tiflow.signal('a'), tiflow.timer(1)], return_when='FIRST_COMPLETED')",
        "tiflow.timer(1).result()",
        "unused = tiflow.timer(1)",
    ],
)
def test_a_future_may_be_kept_or_passed_on(tiflow_eager, body: str):
    assert run(body) == "refunded"


def test_a_request_is_not_its_value(tiflow_eager):
    @tiflow.workflow
    def refund():
        return "refunded" if tiflow.request("approve").result() else "declined"

    job = refund.start()
    job.signal("approve", False)

    with pytest.raises(TypeError, match=r"write `\.value`"):
        job.result()


@pytest.mark.parametrize("method", ["map", "start_map", "start_many"])
def test_a_table_is_no_list_of_rows(tiflow_eager, method: str):
    class Frame(list):
        columns, shape = ("email", "name"), (3, 2)

    with pytest.raises(TypeError, match="columns of this table"):
        getattr(is_paid, method)(Frame(Frame.columns))
