"""The application that the fixtures of Celery's suite would give to a worker in the process of the tests."""

import os

from celery.contrib.testing.app import TestApp
from t.integration.tasks import ClassBasedAutoRetryTask

app = TestApp(
    broker=os.environ["TEST_BROKER"],
    backend=os.environ["TEST_BACKEND"],
    config={"result_extended": True},
    enable_logging=True,
    set_as_current=True,
)
app.register_task(ClassBasedAutoRetryTask)
