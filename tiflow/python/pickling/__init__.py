"""Pickles the functions and values of a script, so that a call sees them as they were at its submission.

In the client, `pickler` extends cloudpickle with `reducers` and `singletons`. `packing` handles pickles that are too
large for the log, or that refer to futures. In a worker process, `script` and `classes` rebuild the client's
`__main__`, and `initializer` protects what the initializer of an executor has changed there. Both sides use
`constant_functions` to skip this work for a function that has not changed.
"""
