"""Pickles the functions and values of a script, so that each worker process loads them once, as in a process pool.

In the client, `pickler` extends cloudpickle with `reducers` and `singletons`, and `constant_functions` skips this
work for a function that has not changed. `packing` handles pickles that are too large for the log, or that refer to
futures, and `input_jobs` stands in for the results of jobs. Each pickle of a call ends with a `manifest` of the
script's globals and classes in it. If pickling fails, `culprits` finds the part of the value that is to blame.

In a worker process, `script` and `classes` rebuild the client's `__main__`. They start again only if a manifest shows
that the script has changed. `initializer` protects what the initializer of an executor has changed there.
Results and nested calls contain the variables as they arrived; `states` undoes the changes that calls made in place.

A call of a deployed function names its classes instead, and `app_classes` lets a deploy notice that they change.
`versions` selects the executors whose Python can load a pickle. `stored_arguments` loads the arguments of a job.

Pickles of equal values can differ, so replays compare arguments by `digests`, and repeated starts by `exact_digests`.
`closures` finds the values that a function receives besides its arguments.
"""
