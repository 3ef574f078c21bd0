"""An example value for each option that the steps and children of a workflow inherit."""

from typing import Any

#: a value other than the default for each inherited option
INHERITED: dict[str, Any] = {
    "env": {"REGION": "eu"},
    "secrets": {"KEY": "tenant/inherited"},
    "setup": "os:getpid",
    "keep_warm": "7s",
    "recycle_after": 70,
    "show_values": False,
    "headers": {"request-id": "7f3a"},
}
