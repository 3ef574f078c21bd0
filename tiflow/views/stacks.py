"""The records that describe the call stacks of a running Python task. The rules of `views` apply."""

from msgspec import Struct

STACK_S_MAX = 5.0  #: time that the process of a task has to answer


class StackFrame(Struct, frozen=True):
    """A call of a function that has not returned."""

    file: str  #: path of the source file
    line: int  #: number of the line that is being executed; 0 if unknown
    function: str  #: name of the function


class Stack(Struct, frozen=True):
    """The call stack of a thread, or of a suspended coroutine."""

    kind: str  #: either "thread" or "coroutine"
    name: str  #: name of the thread or of the asyncio task; otherwise a number
    frames: tuple[StackFrame, ...]  #: frames with the most recent call last, as in a traceback


class TaskStack(Struct, frozen=True):
    """The call stacks of a running Python task, from `Job.stack`. `str` formats them like a traceback."""

    group: str = ""  #: name of the group
    index: int = 0  #: index of the task in its group
    attempt: int = 0  #: number of the running attempt
    executor: str = ""  #: name of the executor that runs the task
    #: the stacks, without tiflow's own frames and without threads that run only tiflow's code
    stacks: tuple[Stack, ...] = ()
    notes: tuple[str, ...] = ()  #: notes on what is missing from the stacks, or may be misleading

    def __str__(self) -> str:
        parts = []
        for stack in self.stacks:
            lines = [f"{stack.kind} {stack.name} (most recent call last):"]
            lines += [f'  File "{frame.file}", line {frame.line}, in {frame.function}' for frame in stack.frames]
            parts.append("\n".join(lines))
        if not parts:
            parts.append("no Python code of the task is running; it is starting, ending, or a built-in function")
        if self.notes:
            parts.append("\n".join(f"note: {note}" for note in self.notes))
        return "\n\n".join(parts)
