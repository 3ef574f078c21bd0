import os
from pathlib import Path

# Tasks run in a copy of this project, so the files that they share with the web server must be outside of it.
# With executors on several machines, use a database server and an object store instead.
DATA_DIR = Path(os.environ.get("SHOP_DATA_DIR", "/var/tmp/django-shop"))
DATA_DIR.mkdir(parents=True, exist_ok=True)

SECRET_KEY = "only-for-this-example"
ALLOWED_HOSTS = ["localhost", "127.0.0.1"]
ROOT_URLCONF = "mysite.urls"
INSTALLED_APPS = ["django_tasks", "tiflow.django.outbox", "shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": DATA_DIR / "shop.sqlite3",
        "CONN_MAX_AGE": 60,
        "OPTIONS": {"timeout": 30, "transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL"},
    }
}
TASKS = {"default": {"BACKEND": "tiflow.django.Backend", "QUEUES": ["default", "mail"]}}
EMAIL_BACKEND = os.environ.get("SHOP_EMAIL_BACKEND", "django.core.mail.backends.console.EmailBackend")
