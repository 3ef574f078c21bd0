"""Checks of `tiflow.django` in eager mode. `test_django.py` runs them in a new process, because they set up Django."""

from importlib.util import find_spec

import django
import pytest
from django.conf import settings
from django.db import transaction
from django.test import TestCase

import tiflow
from tiflow.django import start_on_commit
from tiflow.errors import AlreadyExists, InvalidArgument
from tiflow.testing import eager

settings.configure(
    DATABASES={alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"} for alias in ("default", "orders")},
    INSTALLED_APPS=[] if find_spec("django.tasks") else ["django_tasks"],
    TASKS={"default": {"BACKEND": "tiflow.django.Backend", "QUEUES": []}},
)
django.setup()

started = []


@tiflow.task
def note(value, using=None):
    started.append(value)


def check_that_a_start_waits_for_the_database_with_the_open_transaction():
    with transaction.atomic(using="orders"):
        start_on_commit(note, "only")
        with transaction.atomic():
            with pytest.raises(InvalidArgument, match="using: is missing.*'orders'"):
                start_on_commit(note, "ambiguous")
            with pytest.raises(InvalidArgument, match="by position"):
                start_on_commit(note, "unclear", using="orders")
            start_on_commit(note, "outer", None, using="orders")
            start_on_commit(note, "inner", None, using="default")
        assert started == ["inner"]
    start_on_commit(note, "now")
    assert started == ["inner", "only", "outer", "now"]


def check_that_the_transactions_of_a_test_case_are_not_ambiguous():
    class Case(TestCase):
        databases = frozenset({"default", "orders"})

    Case.setUpClass()
    with Case.captureOnCommitCallbacks(execute=True):
        start_on_commit(note, "default")
    with Case.captureOnCommitCallbacks(using="orders", execute=True), transaction.atomic(using="orders"):
        start_on_commit(note, "orders")
    Case.tearDownClass()
    assert started == ["default", "orders"]


def check_that_a_failed_start_is_raised_after_the_others():
    taken = note.options(id="taken")
    taken.start("first")
    with pytest.raises(AlreadyExists), transaction.atomic():  # noqa: PT012
        start_on_commit(taken, "refused")
        start_on_commit(note, "invoice")
        start_on_commit(note, "parcel")
        with transaction.atomic():
            start_on_commit(note, "rolled back")
            transaction.set_rollback(True)
    with transaction.atomic():
        start_on_commit(note, "next")
    assert started == ["first", "invoice", "parcel", "next"]


def main():
    for name, check in globals().items():
        if name.startswith("check_"):
            started.clear()
            with eager():
                check()
