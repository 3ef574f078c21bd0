"""A second service beside `shop`. It is a Django project with the outbox."""

import os

from celery import Celery
from kombu import Exchange, Queue

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
app = Celery("mailer", backend=os.environ["REDIS_URL"])
app.conf.task_queues = [Queue("celery"), Queue("mail", Exchange("post", "topic"), "mail.#")]
app.conf.task_send_sent_event = True


@app.task(bind=True, queue="mail")
def send(self, text, retries=0):
    if self.request.retries < retries:
        raise self.retry(countdown=0)
    return f"sent {text}"


@app.task(queue="mail")
def send_later(celery_id):
    send.apply_async_on_commit(["later"], task_id=celery_id)
