"""Obtains what the tasks of an assignment need before they start. This code runs in the agent process.

`decode.py` decodes an assignment, and `secret_files.py` reads its secrets that are files on this machine.

An assignment with attachments, files, packages or an image is not ready when it arrives. The leader counts its
lease, but the agent gives it no slot until `Preparer` in `pipeline.py` has run these steps in order. Each step
returns the assignment with its own additions:

    blobs            fetches the attachments into the executor's blob store
    task_files       lists the packs of files, and checks that a copy of them fits on the disk
    envs/            builds or finds the Python environment
    project_groups   lets only the tasks of the same project read these directories
    images/          pulls and unpacks the image
    gangs            waits until the other executors of a gang are ready, too

The preparer then tells the state machine that the assignment is ready, or fails or releases its tasks. A preparation
is canceled when its tasks are revoked. Assignments that need the same download or build share it. Later
assignments of the same template skip the steps, unless their result depends on the job or its files have changed.

`step.py` has the rules for steps: which errors they raise, and how they tell users what they are doing. An
unexpected exception in a step is logged and fails the tasks of that job; it does not stop the executor.
"""
