"""Runs workflows in worker processes, by replaying their recorded steps."""
