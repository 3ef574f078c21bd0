"""The API that user code imports, in clients and in worker processes: tasks, workflows and functions that wait."""
