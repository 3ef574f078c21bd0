"""Validates the packages of a task, and the files that list them."""

import re

from tiflow.errors import redact
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import Blob, Packages, TaskSpec
from tiflow.spec.rules import check_fields

#: The blob of a task spec is a msgpack map of files. INDEX has the URL of the default index that SETTINGS name
REQUIREMENTS, CONSTRAINTS, SETTINGS, INDEX = "requirements.txt", "constraints.txt", "uv.toml", "index"
PYTHONS = "requires-python"  #: the file that holds the project's `requires-python` value
MEMBER = "member"  #: the file that names the member of a uv workspace whose locked dependencies are installed
#: the directory with the local projects (`shipping.local_projects`), their files, and the module that builds them
TREE, PROJECT, LOCK, BACKEND = "local", "pyproject.toml", "uv.lock", "tiflow_backend"
#: a requirement with a relative path
LOCAL = re.compile(
    r"(?P<before>(?:-e|--editable)[\s=]*|[\w.-]+(?:\[[^]]*\])?\s*@\s*|)(?:file:)?"
    r"(?P<path>\.[^\s\[;]*|\w[\w.-]*/[^\s\[;]*)(?P<after>(?:[\s\[;].*)?)"
)
FILES_MAX = 1_000
FILES_BYTES_MAX = 16 << 20
CHARS_MAX = 4_096  #: maximum length of a requirement or a path
BUILDING = "builds the environment"  #: what an executor does; see `exec.prepare.step.doing`
_DESCRIBED_CHARS_MAX = 120


def files_of(task: TaskSpec) -> Blob | None:
    """Return the blob with the content of `packages.file`; None if the client has not sent one."""
    return next((one.blob for one in task.attachments if one.role == "packages"), None)


def describe(packages: Packages) -> str:
    text = packages.prebuilt or packages.file.rpartition("/")[2] or f"[{', '.join(packages.requirements)}]"
    text = redact(text)
    if len(text) <= _DESCRIBED_CHARS_MAX:
        return text
    return f"{text[:_DESCRIBED_CHARS_MAX]}…"


def check_packages(packages: Packages) -> None:
    """Raise InvalidField unless the packages of a task are valid."""
    key = "packages"
    check_fields(packages, f"{key}.")
    if sum(map(bool, (packages.requirements, packages.file, packages.prebuilt))) > 1:
        raise InvalidField(key, "only one of requirements, file and prebuilt can be set")
    for text in (*packages.requirements, packages.file, packages.prebuilt):
        if len(text) > CHARS_MAX or not text.isprintable():
            raise InvalidField(key, f"must be one line of at most {CHARS_MAX} characters", text)
    for text in packages.requirements:
        if re.fullmatch(r"[A-Z_][A-Z0-9_]*=[^=].*", text):
            raise InvalidField(key, "is not a package; environment variables go into env", text)
        if LOCAL.fullmatch(text):
            raise InvalidField(key, "is a local path; put it into a requirements file, and specify that file", text)
    if ":" in packages.prebuilt:  # it becomes a part of PATH
        raise InvalidField(key, "must be a path without a colon", packages.prebuilt)


def check_sent(task: TaskSpec) -> None:
    """Raise InvalidField if a task spec still refers to a file on the client."""
    if task.packages is not None and task.packages.file and files_of(task) is None:
        raise InvalidField("packages", "must be read by the client; list the packages instead", task.packages.file)
