import os

DATA = os.environ["DATA"]
SECRET_KEY = "for tests"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "web"
INSTALLED_APPS = ["django_tasks", "tiflow.django.outbox"]
TASKS = {"default": {"BACKEND": "tiflow.django.Backend"}}
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": f"{DATA}/db",
        "OPTIONS": {"timeout": 60, "transaction_mode": "IMMEDIATE"},
    }
}
