"""Finds the function of a task and its arguments.

    functions   imports a function by its name, calls `setup`, and encodes results
    calls       unpickles the functions and arguments that a client has sent
    pages       reads the items of a large map from its blobs
    modules     sets the import path, and checks whether the imported modules are still current
    databases   refuses writes to SQLite files in the copy of an app

`warm_up/` contains a module that a new process imports for practice while it waits for its first task.
"""
