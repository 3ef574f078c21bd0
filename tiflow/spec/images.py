"""The rules for the option `image`, which runs tasks in a container."""

import re

from msgspec.structs import replace

from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import CONTAINERS_LABEL, IMAGES_LABEL, Command, Selector, TaskSpec

NAME_CHARS_MAX = 512

_NEEDS_CONTAINERS = Selector(CONTAINERS_LABEL, "exists")
#: A registry contains a dot or is localhost, so it cannot be mistaken for a transport such as `dir:` or
#: `oci-archive:`, which would make podman read the executor's files.
_REGISTRY = r"(?:localhost|[a-z0-9][a-z0-9-]*(?:\.[a-z0-9-]+)+)(?::[0-9]{1,5})?"
_PART = r"[a-z0-9]+(?:(?:\.|__?|-+)[a-z0-9]+)*"
_NAME = (
    rf"(?:(?P<registry>{_REGISTRY})/)?(?P<path>{_PART}(?:/{_PART})*)"
    r"(?P<tag>:\w[\w.-]{0,127})?(?P<digest>@sha256:[0-9a-f]{64})?"
)
_RUNS_CONTAINER = r"(?:^|[\s/;&|(])(docker|podman|nerdctl)(?:\s+-\S+(?:\s+[^\s-]\S*)?){0,8}(?:\s+container)?\s+run\s"
_SEARCHED_CHARS_MAX = 10_000


def full_name(image: str, key: str = "image") -> str:
    """Return the name of an image with its registry, and with a tag or a digest. Like Docker, this completes
    `python` to `docker.io/library/python:latest`, so a name means the same on all executors.

    Raises:
        InvalidField: The name is not valid.
    """
    found = re.fullmatch(_NAME, image, re.ASCII) if len(image) <= NAME_CHARS_MAX else None
    if found is None:
        reason = (
            f"must be the name of an image, with at most {NAME_CHARS_MAX} characters, such as "
            '"python:3.12" or "registry.example.com/team/app:1.2"'
        )
        raise InvalidField(key, reason, image)
    registry, path = found["registry"] or "docker.io", found["path"]
    if registry == "docker.io" and "/" not in path:
        path = f"library/{path}"
    version = found["digest"] or found["tag"] or ":latest"
    return f"{registry}/{path}{version}"


def check_image(task: TaskSpec) -> None:
    """Raise InvalidField unless a task can run in its image."""
    key = "image"
    full_name(task.image, key)
    if task.packages is not None:
        reason = "conflicts with packages; install the packages in the image, or remove one of the options"
        raise InvalidField(key, reason, task.image)


def with_selector(task: TaskSpec) -> TaskSpec:
    """Restrict a task with an image to the executors that run containers and allow that image.

    Call this after every change to the image or the selectors, because it also removes the selector of a replaced
    image.
    """
    selectors = tuple(one for one in task.selectors if one.op != "allows")
    if task.image:
        if _NEEDS_CONTAINERS not in selectors:
            selectors += (_NEEDS_CONTAINERS,)
        selectors += (Selector(IMAGES_LABEL, "allows", (full_name(task.image),)),)
    if selectors == task.selectors:
        return task
    return replace(task, selectors=selectors)


def with_inherited_image(task: TaskSpec, outer: TaskSpec) -> TaskSpec:
    """Give a task the image of its workflow or app, unless the task has its own image or packages."""
    if outer.image and not task.image and task.packages is None:
        return replace(task, image=outer.image)
    return task


def engine_in(command: Command) -> str:
    """Return the program with which a command starts a container itself, such as "docker"; "" if there is none."""
    found = re.search(_RUNS_CONTAINER, " ".join(command.argv)[:_SEARCHED_CHARS_MAX])
    return found[1] if found else ""
