"""A web server with the role `caller`. It asks itself for each page, and prints the answers."""

import json
import os
from datetime import date
from decimal import Decimal

import celery
import django
from celery_app import add, note
from django.core.management import call_command
from django.db import transaction
from django.http import JsonResponse
from django.test import Client
from django.urls import path

import tiflow

django.setup()

from site_tasks import Change, Order, book, double, update  # noqa: E402

from tiflow.django import start_on_commit  # noqa: E402

ORDER = Order(date(2030, 1, 2), Decimal("1.10"))
os.environ["ORIGIN"] = "chosen by the sender"


def direct():
    return book.start(ORDER, unannotated=ORDER.day).result()


def through_outbox():
    return start_on_commit(book, ORDER, ORDER.total)


def partial_update():
    return update.start(Change(name="Ada"), (1, 2)).id


def partial_update_through_outbox():
    return start_on_commit(update, Change(name="Ada"), (1, 2))


def not_data():
    return start_on_commit(book, None, {1, 2})


def not_annotated():
    return start_on_commit(book, None, ORDER)


def django_task():
    return double.enqueue(21).id


def celery_canvas():
    header = celery.group(add.s(1, 2), add.starmap([(3, 4)]))
    (celery.chord(header, add.s([5])) | note.s("canvas")).delay()
    note.apply_async_on_commit((ORDER.day, "outbox"), queue="mail")


def celery_pickle():
    note.apply_async_on_commit((1, "never"), serializer="pickle")


def page(request, name):
    try:
        with transaction.atomic():
            return JsonResponse(globals()[name](), safe=False)
    except tiflow.TiflowError as error:
        return JsonResponse(f"{type(error).__name__}: {error}", safe=False)


urlpatterns = [path("<name>", page)]

if __name__ == "__main__":
    call_command("migrate", verbosity=0)
    pages = direct, through_outbox, not_data, not_annotated, django_task, celery_canvas, celery_pickle
    pages += partial_update, partial_update_through_outbox
    print(json.dumps({one.__name__: Client().get(f"/{one.__name__}").json() for one in pages}))
