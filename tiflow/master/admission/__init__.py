"""Decides whether new work is valid, and turns it into the rows of the scheduler. Nothing here does I/O.

admission.py     checks the description of a job, turns it into templates and a request, and starts the job
named_calls.py   does the same for a call that names a stored template, at a fraction of the cost
data_calls.py    first checks that a call or a signal of the role `caller` carries only data
children.py      admits the jobs that a workflow starts
signal_types.py  checks signals against the types that an app has declared
apps.py          checks a version of an app, and turns it into a release and templates
"""
