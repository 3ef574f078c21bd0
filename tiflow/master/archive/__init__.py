"""Archived jobs and checkpoints on the masters themselves, their backups, and moves to and from a database."""
