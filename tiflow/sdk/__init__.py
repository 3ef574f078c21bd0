"""What user code imports, in clients and in worker processes: tasks, workflows and the functions that wait."""
