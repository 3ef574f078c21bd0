import os
from pathlib import Path

from celery import Celery
from django.db import connection

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task
def ship(order):
    """Use the database from the first moment to the last. Each row is committed at once, so a repetition shows."""
    release = os.environ["RELEASE"]
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO effects VALUES (%s, 'began', %s)", [order, release])
        Path("/marks/began", order).write_text(release)
        cursor.execute("SELECT pg_sleep(3)")
        cursor.execute("INSERT INTO effects VALUES (%s, 'ended', %s)", [order, release])
