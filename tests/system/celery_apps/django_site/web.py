"""The web server. It never imports tiflow itself."""

import celery_app  # noqa: F401
import django
from celery import chord
from django.core.management import call_command
from mailer import tasks

django.setup()
call_command("migrate", verbosity=0)
print(chord([tasks.total.s([1, 2]), tasks.total.s([3])], tasks.total.s()).delay().get(60, interval=0.05))
for task in (tasks.fail, tasks.expected, tasks.crash, tasks.hang):
    print(type(task.delay().get(60, interval=0.05, propagate=False)).__name__)
