import os

SECRET_KEY = "the key of the test"
INSTALLED_APPS = ["tiflow.django.outbox"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": os.environ["BOOK"] + "-django.sqlite3",
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 60},
    }
}
