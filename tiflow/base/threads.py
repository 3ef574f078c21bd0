"""The threads that tiflow starts in the processes of users."""

import threading
from typing import Any

from tiflow.base.task_variables import call_variables


class OwnThread(threading.Thread):
    """A thread that tiflow's client starts.

    If a task uses a client, such a thread may briefly outlive the task. The worker process does not blame it for a
    later crash, as it would blame a thread that the task itself started.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._call_variables = call_variables.get()

    def run(self) -> None:
        call_variables.set(self._call_variables)  # the thread works on behalf of the call that created it
        super().run()
