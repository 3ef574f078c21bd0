"""A Celery application without a result backend. Its tasks create files to show that they have ended."""

from pathlib import Path

from celery import Celery
from soak_record import stay_alive

app = Celery("shop")


@app.task(acks_late=True)
def pack(number):
    stay_alive("pack", 0.5, detail=number)
    return number


@app.task(acks_late=True)
def ship(number, file):
    stay_alive("ship", 0.1, detail=number)
    Path(file).touch()


@app.task
def charge(number, file):
    stay_alive("charge", 1.0, detail=number)
    Path(file).touch()


@app.task
def charge_failed(request, error, traceback):
    _, file = request.args
    Path(file).touch()
