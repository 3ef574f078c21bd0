"""Chooses the files of an app, and names the files that are left out although the app may read them.

A file that git ignores is not deployed. Many apps read such files, and silently use a default if a file is missing.
So the deploy names every ignored file, except for the leftovers of tools. A warning ends when the user decides:
`inputs` deploys the file, and .tiflowignore confirms that tasks do not need it.
"""

import json
import logging
import os
import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import PurePosixPath

from tiflow.base import terminal
from tiflow.base.paths import with_slashes
from tiflow.client.apps.settings import AppSettings
from tiflow.client.apps.workspace_members import copied_members
from tiflow.client.shipping import inputs, working_dir
from tiflow.client.shipping.packing import SentFile, file_source
from tiflow.errors import InvalidArgument
from tiflow.spec import placeholders
from tiflow.spec.data import packs
from tiflow.spec.model import Files

LARGE_BYTES = 5 << 20  #: a larger file causes a warning, unless it is listed in `inputs`
_NAMED_MAX = 10  #: per warning
_ALIKE_MAX = 3  #: more files of one kind, or in one ignored directory, are named by a single pattern
_SEARCHED_MAX = 2_000  #: how many entries of an ignored directory are examined, besides those in `inputs`
_is_runtime_data = re.compile(r"\.((sqlite3?|db|duckdb)([-.](wal|shm|journal))?|log(\.\d+)?|pid|rdb|swp)\Z").search
#: matches a path in a directory of a tool. The path of the directory itself must end with a slash
_is_in_tool_directory = re.compile(
    r"(^|/)(\.(venv|tox|nox|idea|vscode|hypothesis|eggs|direnv|terraform|next|tools|ipynb_checkpoints|[^/]*cache)"
    r"|__pycache__|node_modules|venv|_build|htmlcov|[^/]+\.egg-info)/|^(build|dist|target|tmp|logs|cache)/"
).search
#: matches the name of a file that an editor or a tool has written. Hidden files count, unless they hold settings
_is_tool_file = re.compile(
    r"\.(?!env[._-]|.*(env|toml|json|ya?ml|ini)\Z).*|.*(~|#|\.(py[co]|o|bak|orig|rej|tmp|iml|prof))"
    r"|.*(\.(pot|log(\.\d+)?|pid|rdb|swp)|[-.](wal|shm|journal))"
    r"|celerybeat-schedule|coverage\.xml|junit\.xml|Thumbs\.db|desktop\.ini|nohup\.out|tags"
).fullmatch

log = logging.getLogger(__name__)


@contextmanager
def explaining_errors() -> Iterator[None]:
    """Convert an error about one of the app's files to InvalidArgument."""
    try:
        yield
    except OSError as error:
        raise InvalidArgument(f"{error.filename}: cannot be deployed: {error.strerror or error}") from None


@explaining_errors()
def list_files(settings: AppSettings, project: str) -> list[SentFile]:
    """Return the files to deploy, ordered by name, and warn about the others. Raises InvalidArgument."""
    root = str(settings.root)
    patterns = tuple(settings.options.get("inputs", ()))
    added = _inputs(root, patterns)
    ignored: list[str] = []
    found = working_dir.scan(root, ignored)
    own = {one.name: one for one in found if one.kind != packs.DIRECTORY and one.name not in added}
    files = own | added

    # A directory or a wildcard in `inputs` does not ask for the credentials and unwanted files that it matches.
    asked = {posixpath.normpath(with_slashes(pattern)) for pattern in patterns}
    unasked = (one for one in files.values() if _pattern_for(one.name) not in asked)
    credentials = {one.name for one in unasked if working_dir.has_credentials(one)}
    is_unwanted = working_dir.tiflowignore_of(root)
    unwanted = {name for name in added if _pattern_for(name) not in asked and is_unwanted(name)}
    runtime_data = set(filter(_is_runtime_data, own)) - credentials
    for name in credentials | runtime_data | unwanted:
        del files[name]

    missing = set(_missing(root, ignored, added, is_unwanted))
    credentials |= {name for name in missing if _has_credentials(root, name)}
    _warn(
        "credentials",
        [_pattern_for(name) for name in sorted(credentials) if not is_unwanted(name)],
        f"store each value with `tiflow secret put {project}/NAME`, name it in [tool.tiflow] with "
        'secrets = { VARIABLE = "NAME" }, and list the files in .tiflowignore. '
        "Or ",
    )
    _warn("files that git ignores", _as_patterns(missing - credentials, files))
    _warn("databases and logs", _as_patterns(runtime_data, files))
    _warn_of_large(one for one in files.values() if one.name in own)
    for directory, copy in copied_members(settings).items():
        files |= {one.name: one for one in _files_of_member(directory, copy)}

    # Empty directories are left out, as in git. Otherwise the caches of tools would change the version.
    directories = {str(parent) for name in files for parent in PurePosixPath(name).parents[:-1]}
    files |= {name: SentFile(packs.DIRECTORY, name) for name in directories}
    return [files[name] for name in sorted(files)]


def _files_of_member(directory: str, copy: str) -> list[SentFile]:
    """Return the files of another member of the uv workspace, named as in its copy. `inputs` does not reach them."""
    ignored: list[str] = []
    found = [one for one in working_dir.scan(directory, ignored) if one.kind != packs.DIRECTORY]
    left_out = {one.name for one in found if working_dir.has_credentials(one) or _is_runtime_data(one.name)}
    left_out.update(_missing(directory, ignored, (), working_dir.tiflowignore_of(directory)))
    if left_out:
        log.warning(
            "warning: credentials, databases, logs and ignored files in %s are not deployed: %s\n"
            "  If tasks need an ignored file, commit it. List the other files in a .tiflowignore in that directory",
            directory,
            ", ".join(sorted(left_out)[:_NAMED_MAX]),
        )
    return [one._replace(name=f"{copy}/{one.name}") for one in found if one.name not in left_out]


def _inputs(root: str, patterns: tuple[str, ...]) -> dict[str, SentFile]:
    for pattern in patterns:
        if placeholders.has_any(pattern):
            raise InvalidArgument(
                f"inputs = {pattern}: all calls of an app get the same files; remove the placeholder"
            )
    return {source.name: source for source in inputs.shared_inputs(Files(root, root, patterns), "")}


def _missing(
    root: str, ignored: Iterable[str], added: Collection[str], is_unwanted: Callable[[str], bool]
) -> Iterator[str]:
    """Yield the ignored files that the app may read. A directory with many of them is yielded as `NAME/`."""

    def may_be_read(name: str) -> bool:
        if name in added or _is_in_tool_directory(name) or is_unwanted(name):
            return False
        return working_dir.has_name_of_credentials(name) or not _is_tool_file(posixpath.basename(name))

    def below(name: str) -> Iterator[str]:
        """Yield a file, or a directory and its content, level by level. Directories end with a slash."""
        pending = [name]
        for one in pending:
            path = f"{root}/{one}"
            if os.path.isfile(path):
                yield one
            elif os.path.isdir(path) and may_be_read(f"{one}/") and not working_dir.is_never_sent(path):
                yield f"{one}/"
                with suppress(OSError), os.scandir(path) as entries:  # it may belong to another user
                    pending += [f"{one}/{entry.name}" for entry in islice(entries, searched_max)]

    searched_max = _SEARCHED_MAX + len(added)
    for name in ignored:
        searched = islice(below(name), searched_max)
        needed = (one for one in searched if not one.endswith("/") and may_be_read(one))
        first = list(islice(needed, _ALIKE_MAX + 1))
        if len(first) > _ALIKE_MAX:
            yield f"{name}/"
        else:
            yield from first


def _has_credentials(root: str, name: str) -> bool:
    path = f"{root}/{name}"
    try:
        return os.path.isfile(path) and working_dir.has_credentials(file_source(name, path, os.stat(path)))
    except OSError:  # an ignored file that cannot be read must not prevent the deploy
        return False


def _as_patterns(names: Iterable[str], deployed: Collection[str]) -> list[str]:
    """Return patterns that match the files both in `inputs` and in .tiflowignore.

    Rare kinds of files come first, so that a hundred translations do not hide one module.
    """
    alike = defaultdict(list)
    counts: Counter[str] = Counter()
    for name in sorted(names):
        suffix = posixpath.splitext(name)[1]
        top = name.partition("/")[0] if "/" in name else ""
        alike[suffix, top].append(name)
        counts[suffix] += 1
    patterns = []
    for suffix, top in sorted(alike, key=lambda key: (counts[key[0]], key)):
        group = alike[suffix, top]
        # In .tiflowignore, a wildcard that also matches deployed files would remove them from the app.
        if suffix and len(group) > _ALIKE_MAX and not any(_is_alike(name, suffix, top) for name in deployed):
            directory = f"{_pattern_for(top)}/**/" if top else ""
            patterns.append(f"{directory}*{_pattern_for(suffix)}")
        else:
            patterns += map(_pattern_for, group)
    return patterns


def _pattern_for(name: str) -> str:
    """Return a pattern for a name. Globs and ignore files have different escapes, but both know `?`."""
    return re.sub(r"[*\[\\]", "?", name)


def _is_alike(name: str, suffix: str, top: str) -> bool:
    """Whether a file has this suffix, and is below the directory `top`, or in the root if `top` is empty."""
    if not name.endswith(suffix):
        return False
    if top:
        return name.startswith(f"{top}/")
    return "/" not in name


def _warn(kind: str, patterns: Sequence[str], first_remedy: str = "") -> None:
    """Warn that files are not deployed, and say how to deploy them. `first_remedy` precedes that advice."""
    if not patterns:
        return
    shown = patterns[:_NAMED_MAX]
    listed = ", ".join(shown)
    if len(patterns) > len(shown):
        listed += f" and {len(patterns) - len(shown)} more"
    log.warning(
        "warning: %s are not deployed: %s\n"
        "  If tasks need them, %sadd %s to the list `inputs` in [tool.tiflow].\n"
        "  Otherwise, list them in .tiflowignore, as in %s",
        kind,
        listed,
        first_remedy,
        json.dumps(shown, ensure_ascii=False)[1:-1],
        f"/{shown[0]}",
        extra={"patterns": list(patterns)},
    )


def _warn_of_large(sources: Iterable[SentFile]) -> None:
    large = sorted((one for one in sources if one.size_bytes > LARGE_BYTES), key=lambda one: -one.size_bytes)
    if large:
        log.warning(
            "warning: large files are deployed: %s; list them in .tiflowignore if tasks do not need them, or else in "
            "inputs",
            ", ".join(f"{one.name} ({terminal.size(one.size_bytes)})" for one in large[:_NAMED_MAX]),
        )
