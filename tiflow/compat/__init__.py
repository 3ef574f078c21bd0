"""Reads what earlier releases have stored, and converts it to today's types. The engine knows only those types.

The data of every release must open in every later release, so nothing here is ever deleted, except for `wire`.

    rows.py           the rows of the log and of snapshots that have removed fields
    versions.py       the payloads of deployed versions and of their tasks, in rows, the archive and MySQL
    ends.py           the ends of tasks, in an executor's spool and in the archive
    pickled_names.py  the names of classes and functions in pickles and in stored jobs
    data_dirs.py      the data directories of earlier shipped settings, beside which no server starts empty
    releases.py       the format of each release, by which older executors are refused
    wire.py           the messages of the previous release, during a rolling upgrade

A field that was only added needs nothing here, because stored data gets its default. Digests and the order of
recorded steps cannot be converted, so `tiflow.replay.earlier_rules` has those rules. See decisions/compatibility.md.

This package imports no engine code, and works on encoded data and on the records of `tiflow.spec`.
"""
