"""What `Task.map` returns. Workers import this module, so it must not load the client."""

from concurrent.futures import Future
from typing import Any


class FutureList(list[Any]):
    """A list of futures that a notebook shows as a table."""

    def __reduce__(self) -> tuple[Any, ...]:
        """A task that gets it as an argument has a plain list."""
        return list, (), None, iter(self)

    def _ipython_display_(self) -> None:
        from tiflow.client.display import notebook

        if not (self and all(isinstance(one, Future) for one in self)):
            raise NotImplementedError  # IPython then shows the list
        notebook.show_futures(self)
