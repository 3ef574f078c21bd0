"""Commands that deploy workflows and job files, and manage their schedules."""
