import os

import sentry_sdk
from sentry_sdk.integrations.celery import CeleryIntegration


def note_event(event, hint):
    with open(f"{DATA}/sentry", "a") as file:
        print(event["exception"]["values"][-1]["type"], file=file)


DATA = os.environ["DATA"]
SECRET_KEY = "for tests"
INSTALLED_APPS = ["django_celery_results", "mailer"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": f"{DATA}/db",
        "OPTIONS": {"timeout": 60, "transaction_mode": "IMMEDIATE"},
    }
}
ADMINS = [("Ada", "ada@example.com")]
EMAIL_BACKEND = "django.core.mail.backends.filebased.EmailBackend"
EMAIL_FILE_PATH = f"{DATA}/mail"
CELERY_BROKER_URL = "redis://the-old-broker.invalid"
CELERY_RESULT_BACKEND = "django-db"

sentry_sdk.init(
    "http://key@sentry.invalid/1",
    before_send=note_event,
    auto_enabling_integrations=False,  # they would import every library that is installed
    integrations=[CeleryIntegration()],
    send_client_reports=False,
)
