"""Decides who calls a master, and whether the call is allowed."""
