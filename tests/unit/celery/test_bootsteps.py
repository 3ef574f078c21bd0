"""Bootsteps take effect if their constructors do all the work. The deploy names the others."""

import gc

from celery import Celery
from celery.bootsteps import ConsumerStep, StartStopStep, Step
from celery.utils.dispatch import Signal

from tiflow.celery.bootsteps import Bootsteps
from tiflow.celery.deploy_checks import bootstep_warnings


def bootsteps_of(worker=(), consumer=()):
    app = Celery(set_as_current=False, fixups=[])
    app.steps["worker"].update(worker)
    app.steps["consumer"].update(consumer)
    return Bootsteps(app, "the worker")


def test_the_receivers_of_a_step_stay_connected_and_follow_its_requirements():
    signal = Signal()

    class Required(StartStopStep):
        def __init__(self, parent, **options):
            signal.connect(self.receive)

        def receive(self, **_):
            return "first"

    class BindIds(Step):
        requires = (Required, "celery.worker.components:Timer")

        def __init__(self, parent, **options):
            self.parent = parent
            signal.connect(self.receive)

        def receive(self, **_):
            return self.parent

    steps = bootsteps_of(worker=[BindIds])
    gc.collect(1)

    assert [answer for _, answer in signal.send(None)] == ["first", "the worker"]
    assert not list(bootstep_warnings(steps))


def test_steps_that_need_a_celery_worker_are_named():
    class Probe(StartStopStep):
        def __init__(self, parent, **options):
            raise AssertionError("it must not be created")

        def start(self, parent): ...

    class Inbox(ConsumerStep):
        def get_consumers(self, channel): ...

    class Curious(Step):
        def __init__(self, parent, **options):
            self.pool = parent.pool

    skipped, failed = bootstep_warnings(bootsteps_of(worker=[Probe, Curious], consumer=[Inbox]))

    assert "do not run: Inbox, Probe;" in skipped
    assert "Curious" in failed
    assert "no attribute 'pool'" in failed
