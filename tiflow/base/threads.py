"""The threads that tiflow starts in the processes of users."""

import threading
from typing import Any

from tiflow.base.task_variables import call_variables


class OwnThread(threading.Thread):
    """A thread of tiflow's client. If a task uses a client, such a thread may outlive the task for a moment. The
    worker process does not suspect it of a later crash, unlike a thread that the task itself has started."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._call_variables = call_variables.get()

    def run(self) -> None:
        call_variables.set(self._call_variables)  # it works for the call that has created it
        super().run()
