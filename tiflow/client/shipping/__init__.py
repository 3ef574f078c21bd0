"""Sends code, files, packages and large values from this machine to the cluster.

Start with `ship`. Files and large values travel as blobs, and a job only refers to them.

    working_dir, inputs, git                   choose the files
    sent_files, sent_paths, packing            pack the files, and rewrite the paths in a task spec
    package_files, local_projects, stale_lock  read and check what the option `packages` names
    program, autoreload                        identify the version of the code that this process runs
    refs, packed_calls                         stored values, and the calls that take such values or futures
    data                                       encodes values without pickles, for the role `caller`
    uploads, blobs, pins                       write the blobs, and keep them until a job refers to them
"""
