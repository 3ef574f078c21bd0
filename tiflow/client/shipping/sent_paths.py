"""The fields of a task spec that hold client paths. They keep the client's native format until the spec is sent."""

from msgspec.structs import replace

from tiflow.base.paths import for_executors
from tiflow.spec.model import Command, TaskSpec


def with_paths_of_executors(task: TaskSpec) -> TaskSpec:
    """Return the task spec in the form that masters accept. Items and program arguments are left unchanged."""
    work, files, packages = task.work, task.files, task.packages
    if isinstance(work, Command):
        work = replace(work, argv=(*map(for_executors, work.argv[:1]), *work.argv[1:]), cwd=for_executors(work.cwd))
    else:
        work = replace(work, path=tuple(map(for_executors, work.path)))
    if files is not None:
        files = replace(files, base=for_executors(files.base), working_dir=for_executors(files.working_dir))
    if packages is not None:
        packages = replace(packages, file=for_executors(packages.file), prebuilt=for_executors(packages.prebuilt))
    return replace(task, work=work, files=files, packages=packages, directory=for_executors(task.directory))
