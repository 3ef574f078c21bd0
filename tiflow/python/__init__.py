"""Serializes Python functions, their arguments and their results between clients and worker processes."""
