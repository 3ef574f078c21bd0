"""Reads and changes jobs. Each operation is a method of `job.Job`, which uses these modules:

    results, outcomes       read the results of a job, and turn them into values and exceptions
    logs, files, published  read its output, its output files and its published values
    signals                 sends signals and requests to a workflow
    step_values             reads the whole results and arguments of its steps
    trust                   chooses how their pickles are loaded

`job_list` finds jobs by filters.
"""
