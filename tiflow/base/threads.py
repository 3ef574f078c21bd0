"""The threads that tiflow starts in the processes of users."""

import threading


class OwnThread(threading.Thread):
    """A thread of tiflow's client. If a task uses a client, such a thread may outlive the task for a moment. The
    worker process does not suspect it of a later crash, unlike a thread that the task itself has started."""
