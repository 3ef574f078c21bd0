"""Entries of the log for tests and benchmarks. A leader encodes each command separately."""

from tiflow.sched.state.commands import Entry, encode_command, join_commands


def encode_entry(entry: Entry) -> bytes:
    return join_commands(entry.at_ms, entry.wall_ms, tuple(map(encode_command, entry.commands)), entry.term_at_ms)
