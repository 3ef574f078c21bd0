"""The Celery application. Only CELERY_BROKER_URL decides whether it runs on Redis, RabbitMQ or tiflow."""

import os

import celery

from bench.production import work


def create_app() -> celery.Celery:
    app = celery.Celery()
    app.conf.update(task_acks_late=True, worker_enable_remote_control=False)
    if os.environ.get("CELERY_BROKER_URL", "").startswith("amqp:"):
        app.conf.update(task_default_queue_type="quorum", broker_transport_options={"confirm_publish": True})
    options = {"time_limit": work.TIMEOUT_S, "autoretry_for": (Exception,), "max_retries": work.RETRIES}
    for body in work.handle, work.export, work.render, work.block:
        app.task(body, name=body.__name__, shared=False, **options)
    app.task(work.handle, name="handle_early", shared=False, acks_late=False, **options)
    return app


work.load_app()
app = create_app()
