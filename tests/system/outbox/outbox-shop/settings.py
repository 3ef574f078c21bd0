import os

import pymysql
from sqlalchemy import make_url

pymysql.install_as_MySQLdb()

URL = make_url(os.environ["DATABASE_URL"])
BACKEND = URL.get_backend_name()
OPTIONS = {"timeout": 60} if BACKEND == "sqlite" else {}

SECRET_KEY = "only for tests"
INSTALLED_APPS = ["django_tasks", "tiflow.django.outbox"]
TASKS = {"default": {"BACKEND": "tiflow.django.Backend"}}
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends." + BACKEND.replace("sqlite", "sqlite3"),
        "NAME": URL.database,
        "HOST": URL.host,
        "PORT": URL.port,
        "USER": URL.username,
        "PASSWORD": URL.password,
        "OPTIONS": OPTIONS,
    }
}
