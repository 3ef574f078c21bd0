"""What an executor does in addition when `tiflow dev` has started it. `tiflow.cli.dev` is the other end.

    protocol   the settings, and the messages for the terminal
    variables  gives tasks the variables of the developer's shell and of `.env`
    feed       writes the output and the ends of calls to stdout, in the agent process
    debugger   connects pdb to the terminal, in a worker process

A worker imports `debugger` only at its first breakpoint; see `tiflow.exec.worker.breakpoints`.
"""
