from django.db import models

from tiflow.outbox.rows import DEFAULT_NAME


class OutboxRow(models.Model):  # type: ignore[misc]
    """See `tiflow.outbox.rows.Row`."""

    id = models.CharField(primary_key=True, max_length=32)
    job_id = models.CharField(max_length=128)
    task = models.TextField()
    written_at_ms = models.BigIntegerField()
    payload = models.TextField()
    signature = models.CharField(max_length=64)
    error = models.TextField()
    retry_at_ms = models.BigIntegerField()
    sent_at_ms = models.BigIntegerField()
    open_sends = models.IntegerField()

    class Meta:
        db_table = DEFAULT_NAME
