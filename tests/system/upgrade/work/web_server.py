"""The web server of the app `web`, which uses only the API of 0.2.0: `python web_server.py FUNCTION`."""

import os
import pickle
import sys
from pathlib import Path

import django
from django.core.management import call_command
from django.db import transaction
from sqlalchemy.orm import Session

sys.path.append(str(Path(__file__).with_name("web")))
os.environ |= {"DJANGO_SETTINGS_MODULE": "web_settings", "TIFLOW_APP": "web"}
django.setup()

import web  # noqa: E402

import tiflow.django  # noqa: E402


def migrate() -> None:
    call_command("migrate", verbosity=0)
    web.metadata.create_all(web.engine)


def send() -> None:
    chain = web.notify.si("celery/first").set(queue="mail") | web.notify.si("celery/second")
    chain.delay()


def write_rows() -> None:
    """Commit calls while the cluster is down, and crash."""
    records = pickle.loads(Path("records").read_bytes())
    with Session(web.engine) as session, session.begin():
        web.outbox.start(session, web.forward.options(id="sqlalchemy"), "outbox/sqlalchemy", records)
        if not tiflow.__version__.startswith("0.2."):
            web.outbox.start(session, web.notify, "outbox/celery")
    with transaction.atomic():
        tiflow.django.start_on_commit(web.forward.options(id="django"), "outbox/django", records)
    os._exit(0)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
