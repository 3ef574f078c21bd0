"""The Django app of the outbox. With it in INSTALLED_APPS, calls are written in the application's transaction."""

# apps, models, migrations    the table
# databases                   adapts `tiflow.outbox` to Django's connections and settings
