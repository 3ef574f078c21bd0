"""The Django app of the outbox. With it in INSTALLED_APPS, calls are written in the application's transaction."""

# apps, models, migrations    the table
# databases                   adapts `tiflow.outbox` to Django's connections and settings
# celery_tasks                sends Celery's `delay_on_commit` through the outbox
# checks                      warns of settings with which the outbox breaks requests
