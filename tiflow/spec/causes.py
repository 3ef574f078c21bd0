"""Why a task has ended. Its executor decides the cause, and the leader converts it to an outcome."""

from enum import IntEnum


class Cause(IntEnum):
    """Why a task has ended. The numbers are spooled and sent to the leader, so they never change."""

    STARTED = 1  #: only in a report: it has begun, and has not ended yet
    SUCCEEDED = 2
    SNOOZED = 3  #: it has raised `tiflow.Snooze`

    RAISED = 10  #: it has raised an exception, or it is a command that has exited with an error
    CRASHED = 11  #: it has failed without either, for example because its process was killed
    NOT_STARTED = 12  #: its preparation has failed, or its process could not be started
    EXECUTOR_FAULT = 13  #: the executor may be to blame, for example because it could not store the result
    TIMED_OUT = 14
    HUNG = 15  #: it has timed out, and its worker died before handling the timeout

    CANCELED = 20
    RELEASED = 21  #: it goes back to the leader, without counting as a failure
    GIVEN_BACK = 22  #: it is released before it has begun
    NOT_LOADED = 23  #: it is released, and this machine could not load its version or start its program
    RUN_ALONE = 24  #: it is released because its shared process has died, and must not share a process again
    PROCESS_STOPPING = 25  #: it is released because its shared process accepts no new calls

    # Only the agent knows what these two mean for the task, so it replaces them before it reports the task.
    STOPPED = 30  #: its worker has noticed a stop
    LEFT = 31  #: it has stopped itself, in order to continue in another attempt
