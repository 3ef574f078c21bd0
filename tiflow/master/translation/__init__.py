"""Translates between the rows of the scheduler and what clients and executors send and receive.

The scheduler treats code, arguments and results as bytes, and describes the end of a call with a code. This package
knows what they mean. Nothing here does I/O.

    payloads.py        decodes the code and the options of a template, and merges the caller's options into them
    options.py         converts between the options in a description and the options in rows
    outcomes.py        encodes and decodes results, and puts the code of an outcome into words
    steps.py           converts between the rows of steps and the records that replays and clients read
    published.py       takes and reads the checkpoints and the values that attempts send
    input_jobs.py      finds the jobs among the arguments of a call, and passes their results on to its worker
    locations.py       the job, the index and the key under which executors and users know a call
    releases.py        finds the deployed version in whose environment a call runs
    round_versions.py  finds the version with which a workflow continues as new
    blobs.py           the blobs that rows refer to, and why they are kept
    cache.py           keeps what has been checked or decoded, within a bound on its size
"""
