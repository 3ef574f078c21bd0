import os

from celery import Celery, signals
from django.core.mail import mail_admins
from django.utils.log import AdminEmailHandler

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
app = Celery("site")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()


@signals.after_setup_logger.connect
def mail_errors(logger, **_):
    if os.environ["MAIL_FROM"] == "logging":
        handler = AdminEmailHandler()
        handler.setLevel("ERROR")
        logger.addHandler(handler)


@signals.task_failure.connect
def mail_failure(sender, exception, **_):
    if os.environ["MAIL_FROM"] == "signal" and not isinstance(exception, sender.throws):
        mail_admins("A task has failed", repr(exception))
