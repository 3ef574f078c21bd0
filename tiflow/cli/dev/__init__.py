"""What `tiflow dev` does for the developer, besides running a cluster (`tiflow.cli.servers.dev`).

    console      starts and stops the other parts
    workspace    finds the app, its `.env` and the virtual environment, and maps copied files back to their sources
    app          deploys the app after each edit
    calls        prints the output and the ends of calls, which the executors write to their stdout
    breakpoints  connects the terminal to one debugger at a time

The last three run in threads, and print to stderr while they hold `Workspace.screen`. A debugger holds that lock for
as long as its task is stopped, so nothing is printed over its prompt. `tiflow.exec.dev` is the executor's end.
"""
