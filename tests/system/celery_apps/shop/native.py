"""Native tasks beside the Celery application."""

from shop import app, record

import tiflow


@tiflow.task
def send_to_celery(key):
    record.delay("from a step", key)


@tiflow.workflow
def flow(key):
    send_to_celery(key)


@app.task(name="shop.start_flow")
def start_flow(key):
    flow.start(key)
