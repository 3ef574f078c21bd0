"""Which changes of a function's parameters keep all of its calls working, and which calls may come."""

import pytest

import tiflow
from tiflow.exec.worker.started_names import mentions
from tiflow.python.signatures import parameters_of
from tiflow.spec.deployed.signatures import accepts_calls_of


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        (lambda a: 0, lambda a, b=1, *c, d=1, **e: 0, True),
        (lambda a, *, b: 0, lambda a=1, b=1: 0, True),
        (lambda a, /: 0, lambda b: 0, True),
        (lambda *, a, b: 0, lambda *, b, a: 0, True),
        (lambda a: 0, lambda *args, **kwargs: 0, True),
        (lambda a: 0, lambda a, b: 0, False),
        (lambda a=1: 0, lambda a: 0, False),
        (lambda a, b=1: 0, lambda a: 0, False),
        (lambda a, b: 0, lambda b, a: 0, False),
        (lambda a: 0, lambda *, a: 0, False),
        (lambda a: 0, lambda a, /: 0, False),
        (lambda a, **rest: 0, lambda a: 0, False),
    ],
)
def test_compatible_parameters(old, new, is_compatible):
    assert accepts_calls_of(parameters_of(tiflow.task(new)), parameters_of(tiflow.task(old))) is is_compatible


@pytest.mark.parametrize(
    ("source", "may_start"),
    [
        ("mail.start(1)", True),
        ("tasks.mail.options(delay=1).start(1)", True),
        ("for task in (mail, other): task.start()", True),
        ("from tasks import mail as send", True),
        ("client.function('shop/mail')", True),
        ("from tasks import mail; mail(1); tasks.mail.options(retries=1).submit(1); mail.map([1])", False),
    ],
)
def test_only_steps_and_children_are_known_not_to_start_a_function(source, may_start):
    assert ("mail" in mentions(source)) is may_start
