"""The description of a job, as the command line and the REST API show it."""

from typing import Any

from tiflow.base.secret_patterns import masked
from tiflow.spec.model import JobSpec


def shown_spec(spec: JobSpec) -> dict[str, Any]:
    """Return a description for JSON, with secrets masked. Its key `tasks` says what the tasks run and need."""
    shown: dict[str, Any] = masked(spec)
    _name_tasks(shown)
    return shown


def _name_tasks(job: Any) -> None:
    if not isinstance(job, dict):  # there is no follow-up, or it is masked because it is nested too deeply
        return
    task = job.pop("task")
    if isinstance(task, dict):
        # masters do not send the items, and [] would suggest that there are none
        job["tasks"] = {key: value for key, value in task.items() if key not in ("name", "items")}
    _name_tasks(job["on_failure"])
    _name_tasks(job["on_success"])
