"""Commands that manage schedules and their backfills."""
