from django.db import migrations, models


class Migration(migrations.Migration):  # type: ignore[misc]
    initial = True
    operations = [
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("id", models.CharField(primary_key=True, max_length=32, serialize=False)),
                ("job_id", models.CharField(max_length=128)),
                ("task", models.TextField()),
                ("written_at_ms", models.BigIntegerField()),
                ("payload", models.TextField()),
                ("signature", models.CharField(max_length=64)),
                ("error", models.TextField()),
                ("retry_at_ms", models.BigIntegerField()),
                ("sent_at_ms", models.BigIntegerField()),
                ("open_sends", models.IntegerField()),
            ],
            options={"db_table": "tiflow_outbox"},
        ),
    ]
