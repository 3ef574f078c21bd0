"""Translates between the rows of the scheduler and what clients and executors send and receive.

The scheduler treats code, arguments and results as bytes, and describes the end of a call with a code. This package
is the only place that knows more. Nothing here does I/O.

    admission.py   checks the description of a job, turns it into templates and a request, and starts the job
    named_calls.py does the same for a call that names a stored template, at a fraction of the cost
    data_calls.py  first checks that a call or a signal of the role `caller` carries only data
    apps.py        checks a version of an app, and turns it into a release and templates
    releases.py    finds the deployed version in whose environment a call runs
    input_jobs.py  finds the jobs among the arguments of a call, and passes their results on to its worker
    options.py     converts between the options in a description and the options in rows
    cache.py       keeps what these modules have checked or decoded, within a bound on its size
    payloads.py    decodes the code and the options of a template, and merges the caller's options into them
    blobs.py       the blobs that rows refer to, and why they are kept
    locations.py   the job, the index and the key under which executors and users know a call
    published.py   takes and reads the checkpoints and the values that attempts send
    outcomes.py    encodes and decodes results, and puts the code of an outcome into words

For workflows, which the leader, eager mode and the simulator all serve with these modules:

    step_requests.py  checks the requests of a workflow's processes, carries them out, and replies
    children.py       admits the jobs that a workflow starts
    steps.py          converts between the rows of steps and the records that replays and clients read
    round_versions.py chooses the version with which a workflow continues as new
    signal_types.py   checks signals against the types that an app has declared
    repairs.py        plans retries and upgrades, and describes the jobs that check new code
"""
